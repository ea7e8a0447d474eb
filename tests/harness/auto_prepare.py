"""Calls ``auto_prepare`` in the test's own process, without an effect on later tests."""

from __future__ import annotations

import sys
from contextlib import contextmanager

from procguard.adapters import auto


@contextmanager
def auto_prepared(directory, **options):
    """Within the block, trainers behave as under ``--auto-prepare``. None means no checkpoint directory."""
    auto.auto_prepare(checkpoint_dir=directory, **options)
    try:
        yield
    finally:
        auto._patches.options = None
        auto.tracker_scope.disable()
        if state := sys.modules.get("accelerate.state"):
            state.AcceleratorState._reset_state(reset_partial_state=True)
            state.GradientState._reset_state()
