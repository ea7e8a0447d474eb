"""Addresses, ports and HTTP. Read ``addresses`` first."""

from __future__ import annotations
