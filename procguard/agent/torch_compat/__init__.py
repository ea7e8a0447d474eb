"""Accepts torch's own launcher objects. torch is imported only for jobs that use them."""

from __future__ import annotations
