"""Detects replicas that diverge or train on the same data."""

from __future__ import annotations
