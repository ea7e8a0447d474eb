"""Guesses whether a script has sized its learning rate schedule in steps or in batches.

Say that a loader has 600 batches, which ``prepare`` divides among 3 replicas. A scheduler that was created
before, for ``epochs * len(loader)``, expects 600 calls per epoch, but an epoch now has 200 steps. It counts
"batches", and must advance once per replica. One that was sized from the prepared loader counts "steps".
"""

from __future__ import annotations

import logging

from procguard.adapters.accelerate.optimizer import CommittingScheduler
from procguard.adapters.torch.replicas.loop.guesses import schedule_counts_batches
from procguard.env import TrainerSettings

_log = logging.getLogger(__name__)


def guess_schedule_counts(
    scheduler: CommittingScheduler, *, batches: int | None, accumulation: int, replicas: int, has_joined: bool
) -> str:
    """Return the default of ``Accelerator(schedule_counts=...)``, and log it if the choice matters.

    Args:
        batches: the length of the unprepared loader, if it has one.
        replicas: ``Accelerator(replicas=...)``, by which ``prepare`` divides the loader's length. Its default
            is 1, even if the launcher has started more.
        has_joined: whether the replica has joined the job, so that the script has the prepared loader.
    """
    length = scheduler.length
    fits = schedule_counts_batches(length, batches, accumulation)
    counts = "steps"
    if has_joined:
        reason = "it was prepared after the training loader"
    elif replicas == 1:
        reason = "replicas is 1. If it is sized from len(loader), it will not reach its end"
    elif length is None:
        counts = "batches"
        reason = "its length is unreadable"
    elif fits:
        counts = "batches"
        reason = f"its length of {length} fits whole epochs of the unprepared loader"
    else:
        reason = f"its length of {length} does not fit whole epochs of the unprepared loader"
    launched = TrainerSettings.read().num_replica_groups or 1
    if replicas > 1 or (launched > 1 and fits):
        _log.warning(
            "Assuming schedule_counts=%r for %s, because %s. Pass schedule_counts to Accelerator",
            counts,
            type(scheduler.scheduler).__name__,
            reason,
        )
    return counts
