"""The cells whose result differs from plain PyTorch, and how. Every other cell must be right.

ProcGuard cannot tell what these scripts mean, so their first run must warn and name the explicit form. Each
pattern matches what ``cells.difference`` returns. A snapshot may be of the last step or of the one before.

These cells are strict expected failures, but only with the stated result. Any other result fails the test.
"""

from __future__ import annotations


class KnownWrongResult(Exception):
    """A cell has exactly the wrong result that ``WRONG_RESULTS`` states."""


OTHER_WEIGHTS = "trained on the right samples, but its weights differ"
OUTLASTS_ITS_PEER = "too few replicas are ready"
"""The healed replica starts another step after the job's last one, and its quorum request times out."""
EMPTY_PASS = "ZeroDivisionError"
"""The script averages over a pass that has no batches."""

_COUNTS_FROM_ZERO = {
    "resume_in_first_epoch": "run 2 trained 12 steps instead of 10",
    "resume_mid_epoch": "run 2 trained 12 steps instead of 5",
    "resume_at_boundary": "run 2 trained 12 steps instead of 6",
    "resume_twice": "run 3 trained 12 steps instead of 1",
    "rerun_finished_job": "run 2 trained 12 steps instead of 0",
    "snapshot_at_boundary": "run 2 trained 12 steps instead of 6",
    **dict.fromkeys(("heal_mid_epoch", "heal_at_boundary", "heal_in_last_step"), OUTLASTS_ITS_PEER),
}
_AFTER_AN_EPOCH = (
    *("resume_mid_epoch", "resume_at_boundary", "resume_twice", "rerun_finished_job", "snapshot_at_boundary"),
    *("heal_mid_epoch", "heal_at_boundary", "heal_in_last_step"),
)
_WRONG_DECAY = dict.fromkeys(("resume_mid_epoch", "resume_at_boundary"), OTHER_WEIGHTS)
_INDEX_RESTARTS = dict.fromkeys(("resume_in_first_epoch", "resume_mid_epoch"), OTHER_WEIGHTS)

WRONG_RESULTS = {
    "prepare-while_checks_epoch_last-Usual": {"rerun_finished_job": "run 2 trained 3 steps instead of 0"},
    "prepare-while_checks_a_local_step-Usual": _COUNTS_FROM_ZERO,
    "prepare-two_loops_over_epochs-ManualDecay": _WRONG_DECAY,
    "prepare-epochs_with_a_peek_at_the_end-EpochScheduler": {"resume_at_boundary": OTHER_WEIGHTS},
    "prepare-range_with_zip-Usual": _INDEX_RESTARTS,
    "prepare-while_with_own_data-SchedulerAfterZeroGrad": dict.fromkeys(
        ("resume_in_first_epoch", "resume_mid_epoch", "resume_at_boundary"), OTHER_WEIGHTS
    ),
    "accelerate-while_checks_epoch_last-Usual": dict.fromkeys(_AFTER_AN_EPOCH, EMPTY_PASS),
    "accelerate-while_checks_a_local_step-Usual": _COUNTS_FROM_ZERO,
    "accelerate-range_from_zero-ManualDecay": _WRONG_DECAY,
    "accelerate-two_loops_over_epochs-ManualDecay": _WRONG_DECAY,
    "accelerate-range_with_zip-Usual": _INDEX_RESTARTS,
}
