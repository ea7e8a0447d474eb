"""``hurry`` briefly waits for an operation in the calling thread and reports its completion."""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")

from procguard.adapters.torch.completion import Operation, hurry


class Begun:
    """A fake operation that either completes during the wait or keeps running."""

    def __init__(self, *, ends: bool, problem: Exception | None = None) -> None:
        self.told: list[Exception | None] = []
        self.waits = 0
        self._ends = ends
        self._has_ended = False
        self.operation = Operation(
            lambda: self._has_ended, lambda: problem, self.told.append, lambda: self._has_ended, self._wait
        )

    def _wait(self, timeout_s: float) -> None:
        self.waits += 1
        self._has_ended = self._ends


def test_the_waiting_thread_reports_completion() -> None:
    begun = Begun(ends=True)
    hurry(begun.operation)
    assert begun.told == [None]


def test_the_waiting_thread_reports_the_error() -> None:
    problem = RuntimeError("connection closed by peer")
    begun = Begun(ends=True, problem=problem)
    hurry(begun.operation)
    assert begun.told == [problem]


def test_an_unfinished_operation_is_left_to_the_watcher() -> None:
    begun = Begun(ends=False)
    hurry(begun.operation)
    assert (begun.told, begun.waits) == ([], 1)
