"""Ends the checkpoints of a script that exits without having closed them."""

from __future__ import annotations

import logging
from collections.abc import Callable

from procguard.client.script_exit import Ending, replace_exit_status, script_exit, wrap_exit_functions
from procguard.errors import CheckpointError
from procguard.exit_codes import FAILED

_log = logging.getLogger(__name__)

# In ``sys.exit(main())``, Python looks up the function before ``main`` begins to train.
wrap_exit_functions()


def finish_at_exit(finish: Callable[..., None], method: str) -> None:
    """Call ``finish(has_failed=...)`` so that it saves the live state only after a known success.

    A failed script may have stopped in the middle of a step. ``method`` names the call that it has omitted.
    """
    ending = script_exit.ending()
    if ending is Ending.UNKNOWN:
        warn_of_unsaved_steps(method)
    try:
        finish(has_failed=ending is not Ending.SUCCESS)
    except CheckpointError as error:
        fail_at_exit(error)


def warn_of_unsaved_steps(method: str) -> None:
    _log.warning("The steps after the newest snapshot are not saved; call %s when training ends", method)


def fail_at_exit(error: Exception) -> None:
    """Report an error from an exit handler, where raising it would not change the exit status."""
    _log.error("The final checkpoint has failed: %s", error)
    if script_exit.ending() is not Ending.FAILURE:
        replace_exit_status(FAILED)
