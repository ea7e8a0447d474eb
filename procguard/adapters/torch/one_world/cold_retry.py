"""Ends a warm attempt that differs from the first attempt, before it has saved anything.

A *warm* attempt runs in workers that the launcher has prepared ahead of the restart, and a *cold* attempt in
new processes. Preparing a worker can change what a script computes. ``ResumeCheck`` detects that when the
restarted job repeats a step, and ``SessionObservers`` calls this module.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.exit_codes import FAILED
from procguard.snapshots.fingerprints import GRADIENTS, UPDATE, WEIGHTS, Comparison

TRIAL_MODULE = "_procguard_hook.trial"
"""The name under which the launcher loads ``procguard.hook.trial`` into a warm worker."""


def exit_if_warm_start_differs(
    ranks: RankGroup, by_rank: Sequence[Comparison], *, step_differs: bool
) -> None:
    """Exit on all ranks if any warm worker has found a difference.

    Call on all ranks at the end of the repeated step. The launcher then retries the attempt cold.
    """
    # The resume check excuses a difference as ``uncertain`` if the fault may have caused it. It counts here,
    # because the warm start may be the cause as well.
    step_differs |= any(
        name in comparison.uncertain for comparison in by_rank for name in (GRADIENTS, UPDATE, WEIGHTS)
    )
    # A warm worker that has yet to be checked has a *trial* in this list. Its ``difference`` describes how
    # the worker deviates from a cold one, and ``fail`` reports that to the launcher.
    pending = getattr(sys.modules.get(TRIAL_MODULE), "pending", None)
    trial = pending.pop() if pending else None
    own = ""
    if trial is not None:
        own = "its repeated step differs from the first attempt" if step_differs else trial.difference()
    if not (difference := max(ranks.gather(own))):
        return
    if trial is not None:
        trial.fail(difference)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):
            stream.flush()
    # An exception would run the script's handlers, which may save the wrong weights.
    os._exit(FAILED)
