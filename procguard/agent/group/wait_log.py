"""Logs what ``GroupLoop`` is waiting for, so that a long wait does not look like a hang."""

from __future__ import annotations

import logging
import time

_log = logging.getLogger(__name__)

WAIT_LOG_DELAY_S = 3.0
WAIT_LOG_INTERVAL_S = 60.0


class WaitLog:
    """Logs a wait after ``WAIT_LOG_DELAY_S``, and then every ``WAIT_LOG_INTERVAL_S``."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin a new wait."""
        self._log_at = time.monotonic() + WAIT_LOG_DELAY_S

    def update(self, awaited: str) -> float:
        """Log ``awaited`` if it is due and not empty. Return the seconds until the next call is due."""
        now = time.monotonic()
        if not awaited:
            self._log_at = now + WAIT_LOG_DELAY_S
        elif now >= self._log_at:
            self._log_at = now + WAIT_LOG_INTERVAL_S
            _log.warning("Still waiting for %s", awaited)
        return self._log_at - now
