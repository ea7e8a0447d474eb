"""``wait_briefly`` waits for a collective in the calling thread, and reports the result if it completes.

Otherwise, a background thread (the watcher) keeps waiting for the collective.
"""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")

from procguard.adapters.torch.completion import Operation, wait_briefly


class FakeOperation:
    """A fake operation that either completes during the wait or keeps running."""

    def __init__(self, *, ends: bool, problem: Exception | None = None) -> None:
        self.reported: list[Exception | None] = []
        self.waits = 0
        self._ends = ends
        self._has_ended = False
        self.operation = Operation(
            lambda: self._has_ended,
            lambda: problem,
            self.reported.append,
            lambda: self._has_ended,
            self._wait,
        )

    def _wait(self, timeout_s: float) -> None:
        self.waits += 1
        self._has_ended = self._ends


def test_the_waiting_thread_reports_completion() -> None:
    fake = FakeOperation(ends=True)
    wait_briefly(fake.operation)
    assert fake.reported == [None]


def test_the_waiting_thread_reports_the_error() -> None:
    problem = RuntimeError("connection closed by peer")
    fake = FakeOperation(ends=True, problem=problem)
    wait_briefly(fake.operation)
    assert fake.reported == [problem]


def test_an_unfinished_operation_is_left_to_the_watcher() -> None:
    fake = FakeOperation(ends=False)
    wait_briefly(fake.operation)
    assert (fake.reported, fake.waits) == ([], 1)
