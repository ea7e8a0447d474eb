"""Keeps a problem with a tracker or its files from ending the training."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from procguard.containment.causes import is_from_signal_handler, is_internal
from procguard.containment.parts import TRACKERS
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)
_reported: set[str] = set()


@contextmanager
def tolerating_errors(subject: str) -> Iterator[None]:
    """Turn an error into one warning per subject. The script's own calls must stay outside of this block."""
    try:
        yield
    except Exception as error:  # such as a full disk, or a tracker's unreachable server
        if is_from_signal_handler(error):
            raise
        if is_internal(error):
            TRACKERS.record(error)
        elif subject not in _reported:
            _reported.add(subject)
            _log.warning(
                "ProcGuard cannot follow %s (%.300r). Training continues, but a restart may begin a new run "
                "in the experiment's records, or repeat or omit steps there",
                subject,
                error,
            )
