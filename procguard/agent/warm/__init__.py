"""Warm restarts: ``plan`` decides what to preload, and ``standby`` runs the process that forks workers."""

from __future__ import annotations
