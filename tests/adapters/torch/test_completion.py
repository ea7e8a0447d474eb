"""``wait_briefly``, which waits a short time for a collective operation in the calling thread.

If the operation finishes in time, ``wait_briefly`` calls its completion callback. Otherwise, it leaves that
to a background thread. The tests use a fake operation.
"""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from procguard.adapters.torch.groups.completion import Operation, wait_briefly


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


def test_wait_briefly_calls_the_callback_without_an_error_if_the_operation_succeeds() -> None:
    fake = FakeOperation(ends=True)
    wait_briefly(fake.operation)
    assert fake.reported == [None]


def test_wait_briefly_passes_the_error_to_the_callback_if_the_operation_fails() -> None:
    problem = RuntimeError("connection closed by peer")
    fake = FakeOperation(ends=True, problem=problem)
    wait_briefly(fake.operation)
    assert fake.reported == [problem]


def test_wait_briefly_waits_once_and_does_not_call_the_callback_if_the_operation_is_unfinished() -> None:
    fake = FakeOperation(ends=False)
    wait_briefly(fake.operation)
    assert (fake.reported, fake.waits) == ([], 1)
