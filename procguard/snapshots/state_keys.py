"""Entries of a saved state that code without PyTorch has to recognize."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LOOP_PART = "loop"
"""The entry of ``parts`` that holds the position of a framework's training loop."""
OLD_LOOP_KEY = "observed_loop"
"""The entry of ``state`` in which release 13b36b59 stored that position."""


def has_framework_loop(saved: Mapping[str, Any]) -> bool:
    """Return whether ``--auto-prepare`` wrote this state, in a job without replicas."""
    return LOOP_PART in saved.get("parts", ()) or OLD_LOOP_KEY in saved.get("state", ())
