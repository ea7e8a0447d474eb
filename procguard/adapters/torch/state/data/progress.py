"""Shows the progress of a resume that must read many batches again to reach its place in the epoch."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

import torch.distributed as dist

from procguard.system.text import format_duration

FIRST_LINE_S = 5.0
LINE_INTERVAL_S = 30.0

_log = logging.getLogger(__name__)


class ReplayProgress:
    """Logs the remaining time on rank 0, while a resume reads ``total`` batches again.

    ``report`` tells the launcher that this rank does not hang.
    """

    def __init__(self, total: int, report: Callable[[], None]) -> None:
        self._total = total
        self._report = report
        self._began_at = time.monotonic()
        self._line_at = self._began_at + FIRST_LINE_S

    def update(self, done: int, remark: str = "") -> None:
        """Report ``done`` batches. ``remark`` ends the line, and can say why a stream must be read again."""
        self._report()
        now = time.monotonic()
        if now < self._line_at or not 0 < done < self._total or (dist.is_initialized() and dist.get_rank()):
            return
        self._line_at = now + LINE_INTERVAL_S
        _log.warning(
            "Reading the epoch again up to the saved position: %d of %d batches, about %s left%s",
            done,
            self._total,
            format_duration((now - self._began_at) * (self._total - done) / done),
            remark,
        )
