"""Checks whether the job lost progress or ended while this replica was down."""

from __future__ import annotations

import logging

from procguard.client.console import recovery_level
from procguard.errors import JobFinished
from procguard.wire.messages import Quorum

_log = logging.getLogger(__name__)


def check_restart(quorum: Quorum) -> None:
    """Log it if the job must repeat steps. Raise ``JobFinished`` if the job has already ended."""
    # The lighthouse attaches the directive. ``lost_step`` is the step that the job had reached, ``is_late``
    # means that the job has ended, and ``loss`` describes either case. An older lighthouse sends no
    # description.
    directive = quorum.directive
    if directive is None or not (directive.lost_step or directive.is_late):
        return
    if directive.is_late:
        ending = directive.loss or f"finished at step {directive.lost_step}"
        raise JobFinished(
            f"job {quorum.job_id!r} {ending} while this replica was down. Training again could overwrite its "
            "final checkpoint. To start a new run, set PROCGUARD_LAUNCH_ID or PROCGUARD_JOB_ID to a new name"
        )
    loss = directive.loss or f"had reached step {directive.lost_step}, but training starts from step 0"
    # ``recovery_level`` is DEBUG if the launcher reports failures itself, and otherwise WARNING.
    _log.log(recovery_level() if directive.loss else logging.WARNING, "Job %r %s", quorum.job_id, loss)
