"""Observes a running worker: its notifications, its descendants and its stacks."""

from __future__ import annotations
