"""What the workers of this node report about the checkpoints that they write themselves.

The launcher can write their snapshots to disk too. Its ``writer`` reads ``idle_s``, and waits while a
worker's own write makes progress.
"""

from __future__ import annotations

import logging
import math
import threading
import time

MARGIN = 2
"""The suggested timeout also covers the last steps, and a disk that is busier during a preemption."""

_log = logging.getLogger(__name__)


class WorkerWrites:
    """Lets the launcher yield to a worker that is writing, and warns of writes too slow for a shutdown.

    Thread-safe. ``shutdown_timeout_s`` is how long the workers may take to exit.
    """

    def __init__(self, shutdown_timeout_s: float = math.inf) -> None:
        self._timeout_s = shutdown_timeout_s
        self._warns_above_s = shutdown_timeout_s
        self._progress_at = -math.inf
        self._lock = threading.Lock()

    @property
    def idle_s(self) -> float:
        """The time since a worker last wrote something."""
        return time.monotonic() - self._progress_at

    def record_progress(self) -> None:
        self._progress_at = time.monotonic()

    def record_duration(self, write_s: float) -> None:
        """Warn if a write does not fit the timeout, and again only if the suggested value is too low too."""
        with self._lock:
            if write_s <= self._warns_above_s:
                return
            suggested_s = 10 * math.ceil(MARGIN * write_s / 10)
            self._warns_above_s = suggested_s
        _log.warning(
            "Writing a checkpoint takes %.1f s, but --shutdown-timeout is %g s, so a preemption may lose the "
            "steps since the last checkpoint. Set --shutdown-timeout %d, and give the job a longer grace "
            "period than that in its scheduler",
            write_s,
            self._timeout_s,
            suggested_s,
        )
