"""Warm restarts: workers are forked from a process that has already imported their packages."""

from __future__ import annotations
