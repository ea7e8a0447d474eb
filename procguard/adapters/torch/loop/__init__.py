"""Tracks the position of the script's training loop. Read ``position`` first."""

from __future__ import annotations

from procguard.adapters.torch.loop.state import (
    Contribution,
    Loop,
    backward_must_start_step,
    begin_step,
    begin_step_after_backward,
    begin_step_for_batch,
    contribution_of,
    loop_of,
)
from procguard.adapters.torch.loop.turns import OptimizerTurns

__all__ = [
    "Contribution",
    "Loop",
    "OptimizerTurns",
    "backward_must_start_step",
    "begin_step",
    "begin_step_after_backward",
    "begin_step_for_batch",
    "contribution_of",
    "loop_of",
]

# The names in release cbe6172f.
Share, share_of, lacks_step = Contribution, contribution_of, backward_must_start_step
