"""Keeps a trainer's log from repeating what ``procguard-run`` prints, unless ``LOGLEVEL`` is ``DEBUG``."""

from __future__ import annotations

import logging
import os

from procguard.env import LAUNCH_DIRECTORY, NARRATED, Variable
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, ReplicaGroupLost

_CAUSED_BY_PEERS = (CollectiveError, CollectiveAborted, CollectiveTimeout, ReplicaGroupLost)


def recovery_level(error: Exception | None = None) -> int:
    """Return the log level for a routine consequence of a replica's failure or departure.

    A step that fails with another kind of ``error``, such as a mismatch, remains a warning.
    """
    # Compare the exact type, because ``CollectiveMismatch`` is a ``CollectiveError`` too.
    is_routine = error is None or type(error) in _CAUSED_BY_PEERS
    return logging.DEBUG if is_routine and _is_quiet(NARRATED) else logging.WARNING


def internal_id(text: str, otherwise: str = "") -> str:
    """Return ``text``, which has an incarnation or quorum ID, unless the launcher's console would show it."""
    return otherwise if _is_quiet(LAUNCH_DIRECTORY) else text


def _is_quiet(variable: Variable) -> bool:
    """Return whether the launcher has set ``variable``, and debug output is off.

    It always sets ``LAUNCH_DIRECTORY``, and sets ``NARRATED`` if it prints failures and recoveries itself.
    """
    return bool(variable.read(os.environ)) and os.environ.get("LOGLEVEL", "").upper() != "DEBUG"
