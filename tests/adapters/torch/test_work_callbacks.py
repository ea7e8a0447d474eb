"""``wait()`` on a Manager's work returns only after the callbacks of its future, as DiLoCo expects."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from procguard.adapters.torch.groups.futures import torch_future
from procguard.client.step.work import ManagedWork
from tests.harness.waiting import DEADLINE_S


def test_wait_outlasts_a_callback_which_may_wait_too():
    inner = Future()
    work = ManagedWork(
        SimpleNamespace(get_future=lambda: inner),
        "value",
        timeout=timedelta(seconds=10 * DEADLINE_S),
        finish=None,
        on_error=pytest.fail,
        wait_context=nullcontext,
        convert=torch_future,
    )
    has_begun = threading.Event()
    may_end = threading.Event()

    def callback(future):
        work.wait()
        has_begun.set()
        may_end.wait(DEADLINE_S)

    work.get_future().then(callback)
    with ThreadPoolExecutor() as pool:
        pool.submit(inner.set_result, None)
        assert has_begun.wait(DEADLINE_S)
        waiter = pool.submit(work.wait)
        assert not wait([waiter], timeout=0.05).done
        may_end.set()
        assert waiter.result(DEADLINE_S)
