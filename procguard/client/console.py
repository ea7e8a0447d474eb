"""Keeps a trainer's log from repeating what ``procguard-run`` prints, unless ``LOGLEVEL`` is ``DEBUG``."""

from __future__ import annotations

import logging
import os

from procguard.errors import CollectiveAborted, CollectiveError, ReplicaGroupLost

LAUNCH_DIRECTORY_VARIABLE = "PROCGUARD_LAUNCH_DIRECTORY"
"""Set for every process that ``procguard-run`` starts."""
NARRATED_VARIABLE = "PROCGUARD_NARRATED"
"""Set if the launcher prints the failures and recoveries of all replicas."""


def recovery_level(error: Exception | None = None) -> int:
    """Return the log level for a routine consequence of a replica's failure or departure.

    A step that fails with another kind of ``error``, such as a timeout or a mismatch, remains a warning.
    """
    is_routine = error is None or type(error) in (CollectiveError, CollectiveAborted, ReplicaGroupLost)
    return logging.DEBUG if is_routine and _is_quiet(NARRATED_VARIABLE) else logging.WARNING


def internal_id(text: str, otherwise: str = "") -> str:
    """Return ``text``, which has an incarnation or quorum ID, unless the launcher's console would show it."""
    return otherwise if _is_quiet(LAUNCH_DIRECTORY_VARIABLE) else text


def _is_quiet(variable: str) -> bool:
    return bool(os.environ.get(variable)) and os.environ.get("LOGLEVEL", "").upper() != "DEBUG"
