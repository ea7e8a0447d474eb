"""Acts on the lighthouse's notice that a quorum starts from step 0 although its job had trained before."""

from __future__ import annotations

import logging

from procguard.errors import JobFinished
from procguard.wire.messages import Quorum

_log = logging.getLogger(__name__)


def check_restart(quorum: Quorum) -> None:
    """Log a warning if the job starts over, and raise ``JobFinished`` if it must not."""
    directive = quorum.directive
    if directive is None or not directive.lost_step:
        return
    if directive.is_late:
        raise JobFinished(
            f"job {quorum.job_id!r} finished at step {directive.lost_step} while this replica was down. "
            "Training from step 0 could overwrite its final checkpoint. Resume from that checkpoint, or set "
            "PROCGUARD_JOB_ID to another name to start a new run"
        )
    _log.warning(
        "Job %r had reached step %d, but no replica has its state, so training starts from step 0. To keep "
        "that progress, load a checkpoint and call manager.load_state_dict() before the first step",
        quorum.job_id,
        directive.lost_step,
    )
