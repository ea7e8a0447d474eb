"""Entries of a saved state that code without PyTorch has to recognize."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LOOP_PART = "loop"
"""The entry of ``parts`` that holds the position of a framework's training loop."""
OLD_LOOP_KEY = "observed_loop"
"""The entry of ``state`` in which release 13b36b59 stored that position."""
ENGINE_KEY = "procguard_engine"
"""The entry of ``state`` that holds a DeepSpeed engine or an FSDP1 model."""
TYPE_KEY = "__procguard_type__"
"""Names the type of a value that is stored as a dict."""
SAME_KEY = "__procguard_same_as__"
"""In the record of Lightning's hooks, holds the path of a value that another part has saved."""
REPLACED_TENSORS_KEY = "procguard_replaced"
"""In the state dict of an object that began with tensors, names those that training has replaced."""


def has_framework_loop(saved: Mapping[str, Any]) -> bool:
    """Return whether ``--auto-prepare`` wrote this state, in a job without replicas."""
    return LOOP_PART in saved.get("parts", ()) or OLD_LOOP_KEY in saved.get("state", ())
