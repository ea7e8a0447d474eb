"""Tracks the position of the script's training loop."""

from __future__ import annotations
