"""Requests a stop at a known time, such as a job's time limit, without needing a signal."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable


def stop_timer(stop_at: float | None, stop: Callable[[], object]) -> threading.Timer:
    """Call ``stop`` on a new thread at the Unix time ``stop_at``, or immediately if that has passed.

    If ``stop_at`` is None, the returned timer is not started.
    """
    wait_s = 0.0 if stop_at is None else min(max(stop_at - time.time(), 0.0), threading.TIMEOUT_MAX)
    timer = threading.Timer(wait_s, stop)
    timer.daemon = True
    if stop_at is not None:
        timer.start()
    return timer
