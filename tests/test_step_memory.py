"""The large buffers of a training step are freed by reference counting, without the garbage collector.

Python's cyclic garbage collector is triggered by object counts, not bytes, so gradients held in a reference
cycle could exhaust memory before it runs. Each test disables the collector and runs two replicas in one
process, once with NumPy arrays and once with PyTorch tensors.
"""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.client.healing.transport import HTTPTransport
from procguard.client.step.replica import Replica
from tests.replicas import LONG, ReplicaSet

pytestmark = pytest.mark.slow

SIZE = 1_000


class Arrays:
    """NumPy arrays, reduced by the ring process group."""

    kind: Any = np.ndarray
    group = RingProcessGroup

    def full(self, value: float, size: int = SIZE) -> Any:
        return np.full(size, value, np.float32)


class Tensors:
    """PyTorch tensors, reduced by Gloo."""

    def __init__(self) -> None:
        import torch

        from procguard.adapters.torch import ProcessGroupGloo

        self._torch = torch
        self.kind: Any = torch.Tensor
        self.group = ProcessGroupGloo

    def full(self, value: float, size: int = SIZE) -> Any:
        return self._torch.full((size,), value)


@pytest.fixture(params=["numpy", "torch"])
def array_library(request: pytest.FixtureRequest) -> Any:
    """Return the array type and process group class for NumPy or for PyTorch."""
    if request.param == "numpy":
        return Arrays()
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    return Tensors()


@pytest.fixture
def replica_set(array_library: Any) -> Iterator[ReplicaSet]:
    replica_set = ReplicaSet([array_library.group(LONG) for _ in range(2)], lambda: HTTPTransport(LONG))
    yield replica_set
    replica_set.close()


Step = Callable[[Any, ReplicaSet, int, Replica], None]


def commits(array_library: Any, replica_set: ReplicaSet, rank: int, replica: Replica) -> None:
    works = [
        replica.allreduce(array_library.full(rank)),
        replica.allreduce([array_library.full(1), array_library.full(2)]),
    ]
    works[0].wait()
    assert works[0].get_future() is not None
    assert replica.should_commit()


def in_place(array_library: Any, replica_set: ReplicaSet, rank: int, replica: Replica) -> None:
    mine = array_library.full(rank)
    replica.allreduce(mine, "sum", on_lost=lambda: mine.fill(0))
    assert replica.should_commit()


def loses_its_peer(array_library: Any, replica_set: ReplicaSet, rank: int, replica: Replica) -> None:
    replica.wait_quorum()
    replica_set.together.wait(LONG.total_seconds())
    if rank == 0:
        mine, lost = array_library.full(rank), []
        work = replica.allreduce(mine, on_lost=lambda: lost.append(mine))
        replica_set.groups[0].abort(replica_set.groups[0]._quorum.config.quorum_id)
        work.wait()
        assert lost and replica.errored() is not None
    replica.should_commit()


def times_out(array_library: Any, replica_set: ReplicaSet, rank: int, replica: Replica) -> None:
    if rank == 0:
        replica.allreduce(array_library.full(rank)).wait(timedelta(milliseconds=1))
    replica.report_error(RuntimeError("an error in the training loop"))
    assert not replica.should_commit()


def never_commits(array_library: Any, replica_set: ReplicaSet, rank: int, replica: Replica) -> None:
    replica.allreduce(array_library.full(rank))


def wraps_futures(array_library: Any, replica_set: ReplicaSet, rank: int, replica: Replica) -> None:
    good: Future[Any] = Future()
    wrapped = replica.wrap_future(good, array_library.full(0))
    good.set_result(array_library.full(1))
    assert float(wrapped.result()[0]) == 1
    bad: Future[Any] = Future()
    replica.wrap_future(bad, array_library.full(0))
    bad.set_exception(ValueError("an error in user code"))
    replica.wrap_future(Future(), array_library.full(0), timedelta(milliseconds=1)).result()
    assert not replica.should_commit()


@pytest.mark.subset
@pytest.mark.parametrize(
    "step_body", [commits, in_place, loses_its_peer, times_out, never_commits, wraps_futures]
)
def test_no_gradient_buffer_is_left_in_a_reference_cycle_after_a_step(
    array_library: Any, replica_set: ReplicaSet, step_body: Step
) -> None:
    """The step is committed, aborted, timed out or abandoned, or uses ``wrap_future``."""

    def run(rank: int, replica: Replica) -> None:
        replica.start_quorum()
        step_body(array_library, replica_set, rank, replica)

    def run_steps(count: int) -> None:
        for _ in range(count):
            replica_set.gather()
            replica_set.run_on_all(run)

    assert_leaves_nothing(array_library, run_steps)


@pytest.mark.release
def test_state_loaded_from_a_peer_is_not_left_in_a_reference_cycle(
    array_library: Any, replica_set: ReplicaSet
) -> None:
    """One replica falls behind and heals, which means that it loads the other replica's state."""
    replica_set.states[0]["weights"] = array_library.full(7)

    def run_steps(count: int) -> None:
        for _ in range(count):
            replica_set.gather(0)
            replica_set.replicas[0].start_quorum()
            assert replica_set.replicas[0].should_commit()
            replica_set.states[1].clear()
            replica_set.gather()
            replica_set.run_on_all(heal)
            assert float(replica_set.states[1]["weights"][0]) == 7

    def heal(rank: int, replica: Replica) -> None:
        replica.start_quorum()
        replica.allreduce(array_library.full(rank)).wait()
        replica.should_commit()

    assert_leaves_nothing(array_library, run_steps)


def assert_leaves_nothing(array_library: Any, run_steps: Callable[[int], None]) -> None:
    """Assert that running the steps leaves no array or tensor in a reference cycle."""
    run_steps(2)  # warm up, to exclude one-time allocations
    gc.collect()
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        run_steps(2)
        gc.collect()
        held = [
            each for each in (*gc.garbage, *gc.get_referents(*gc.garbage)) if type(each) is array_library.kind
        ]
        names = {type(each).__qualname__ for each in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert not held, f"{len(held)} buffers are held by reference cycles of {sorted(names)}"


class MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``. Two of its ten fields give the memory in use."""

    _fields_ = (
        ("_before", ctypes.c_size_t * 4),
        ("hblkhd", ctypes.c_size_t),
        ("_between", ctypes.c_size_t * 2),
        ("uordblks", ctypes.c_size_t),
        ("_after", ctypes.c_size_t * 2),
    )


def allocated_bytes() -> int:
    """Return the bytes in use, excluding freed memory that stays in per-thread arenas."""
    ask = ctypes.CDLL(None).mallinfo2
    ask.restype = MallocInfo
    found = ask()
    return int(found.uordblks + found.hblkhd)


@pytest.mark.release
@pytest.mark.parametrize("num_steps", [5, pytest.param(50, marks=pytest.mark.release)])
def test_memory_does_not_grow_with_the_number_of_steps(
    array_library: Any, replica_set: ReplicaSet, num_steps: int
) -> None:
    """A reference cycle would leak each replica's 4 MiB gradient buffer in every step."""

    def run(rank: int, replica: Replica) -> None:
        for _ in range(num_steps):
            replica.start_quorum()
            replica.allreduce(array_library.full(rank, 1 << 20)).wait()
            assert replica.should_commit()

    def train() -> int:
        replica_set.run_on_all(run)
        return allocated_bytes() >> 20

    gc.disable()
    try:
        replica_set.gather(steps=10 * num_steps)
        before_mib = train()
        assert max(train() for _ in range(9)) - before_mib < 64, "steps leave memory behind"
    finally:
        gc.enable()
