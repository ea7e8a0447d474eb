"""Keeps a trainer's log from repeating what ``procguard-run`` prints, unless ``LOGLEVEL`` is ``DEBUG``."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

from procguard.env import LAUNCH_DIRECTORY, NARRATED, Variable
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, ReplicaGroupLost

_CAUSED_BY_PEERS = (CollectiveError, CollectiveAborted, CollectiveTimeout, ReplicaGroupLost)


def recovery_level(error: Exception | None = None) -> int:
    """Return the log level for a routine consequence of a replica's failure or departure.

    A step that fails with another kind of ``error``, such as a mismatch, remains a warning.
    """
    is_routine = error is None or type(error) in _CAUSED_BY_PEERS
    is_narrated = _is_quiet(NARRATED) and not os.path.exists(_delegation_marker())
    return logging.DEBUG if is_routine and is_narrated else logging.WARNING


def delegate_to_trainers() -> None:
    """Make this launch's trainers log recoveries, because the launcher cannot observe them."""
    with suppress(OSError):
        _delegation_marker().touch()


def internal_id(text: str, otherwise: str = "") -> str:
    """Return ``text``, which has an incarnation or quorum ID, unless the launcher's console would show it."""
    return otherwise if _is_quiet(LAUNCH_DIRECTORY) else text


def _delegation_marker() -> Path:
    return Path(str(LAUNCH_DIRECTORY.read(os.environ) or os.devnull), "trainers-narrate")


def _is_quiet(variable: Variable) -> bool:
    return bool(variable.read(os.environ)) and os.environ.get("LOGLEVEL", "").upper() != "DEBUG"
