"""Runs trainers as forked processes, so that a restart does not have to import PyTorch."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable
from typing import Any

CONTEXT = multiprocessing.get_context("fork")
DEADLINE_S = 1800
POLL_S = 0.02


class Forked:
    """A group of processes, all of which are killed on exit."""

    def __init__(self) -> None:
        self._processes: list[Any] = []

    def start(self, function: Callable[..., None], *arguments: Any) -> None:
        self._processes.append(CONTEXT.Process(target=function, args=arguments))
        self._processes[-1].start()

    def wait(self, until: Callable[[], bool] = lambda: False) -> bool:
        """Wait until the condition holds or all processes have exited, and return whether it holds."""
        deadline = time.monotonic() + DEADLINE_S
        while not until():
            codes = [process.exitcode for process in self._processes]
            if any(code not in (None, 0, -9) for code in codes) or time.monotonic() > deadline:
                raise RuntimeError(f"a trainer failed or timed out; exit codes: {codes}")
            if None not in codes:
                return False
            time.sleep(POLL_S)
        return True

    def __enter__(self) -> Forked:
        return self

    def __exit__(self, *exception: object) -> None:
        for process in self._processes:
            process.kill()
            process.join()
