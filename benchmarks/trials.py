"""Schedules independent fault-injection trials so that long timeouts overlap."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterable
from contextlib import ExitStack, closing

POLL_S = 0.05
EXCLUSIVE_S = 1.0

Trial = Generator[None, None, None]
"""Starts a job, injects one fault, then yields until it has recorded the outcome."""


def run_trials(trials: Iterable[Trial], *, overlap: bool) -> None:
    """Run all trials, starting one at a time.

    Args:
        overlap: start the next trial ``EXCLUSIVE_S`` after a fault instead of waiting for the recovery.
            Use it only for jobs that idle until a long timeout expires.
    """
    waiting: list[Trial] = []

    def poll(seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while waiting and time.monotonic() < deadline:
            time.sleep(POLL_S)
            waiting[:] = filter(_advance, waiting)

    with ExitStack() as stack:
        for trial in trials:
            if _advance(stack.enter_context(closing(trial))):
                waiting.append(trial)
            poll(EXCLUSIVE_S if overlap else float("inf"))
        poll(float("inf"))


def _advance(trial: Trial) -> bool:
    return next(trial, "finished") is None
