"""Aborting a torchft process group, with a fake backend whose operations the test completes.

The backend is the PyTorch process group that torchft's process group wraps. torchft creates a new backend for
each quorum (the set of replicas that train together).
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from importlib.util import find_spec
from multiprocessing import Pipe
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

if find_spec("torch") is None:
    pytest.skip("torch is not installed: pip install procguard[torch]", allow_module_level=True)

import torch

from procguard.adapters.torchft.abortable import (
    AbortableGroup,
    QuorumBroken,
    create_store_client,
    make_abortable,
)

DEADLINE_S = 60


class FakeWork:
    """A collective in flight; the test completes it."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self.tensors = tensors
        self.future: torch.futures.Future[Any] = torch.futures.Future()

    def get_future(self) -> torch.futures.Future[Any]:
        return self.future

    def complete(self, value: float) -> None:
        for tensor in self.tensors:
            tensor.fill_(value)
        self.future.set_result(self.tensors)

    def fail(self, error: Exception) -> None:
        self.future.set_exception(error)  # type: ignore[arg-type]


class Backend:
    """A stand-in for torch's process group."""


class Group:
    """A fake with the interface of torchft's ProcessGroupGloo."""

    def __init__(self) -> None:
        self._pg: Any = None
        self.inner: list[FakeWork] = []
        self.aborts = 0
        self.connects = threading.Event()
        self.connects.set()
        self.connecting = threading.Event()

    def _create_pg(self, store: str, rank: int) -> object:
        self.connecting.set()
        assert self.connects.wait(DEADLINE_S)
        return Backend()

    def reconfigure(self, opts: Any) -> str:
        self._pg = None
        store = create_store_client(opts.store, "address")
        self._pg = self._create_pg(store, 0)
        return "configured"

    def abort(self) -> None:
        self.aborts += 1
        self._pg = None

    def allreduce(self, tensors: list[torch.Tensor], opts: object) -> FakeWork:
        return self._start(tensors)

    def allgather(
        self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor], opts: object
    ) -> FakeWork:
        return self._start(outputs[0])

    def barrier(self, opts: object = None) -> FakeWork:
        return self._start([])

    def _start(self, tensors: list[torch.Tensor]) -> FakeWork:
        assert self._pg is not None
        self.inner.append(FakeWork(tensors))
        return self.inner[-1]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return lambda *arguments: None  # the collectives that no test here uses


def opts(uuid: int, store: Any = lambda address: address) -> SimpleNamespace:
    return SimpleNamespace(uuid=uuid, store=store)


@pytest.fixture
def group() -> Group:
    return Group()


@pytest.fixture
def aborting(group: Group) -> AbortableGroup:
    aborting = AbortableGroup(group, Group)
    group.reconfigure(opts(1))
    return aborting


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as pool:
        yield pool


def test_a_completed_collective_updates_the_callers_tensors(group: Group, aborting: AbortableGroup) -> None:
    gradient = torch.ones(3)
    work: Any = group.allreduce([gradient], None)
    assert not work.is_completed()
    group.inner[0].complete(5.0)
    assert work.wait() and work.is_success()
    assert gradient.tolist() == [5, 5, 5]
    assert work.get_future().value()[0] is gradient
    assert work.result()[0] is gradient


def test_a_collective_uses_copies_of_the_tensors_until_it_completes(
    group: Group, aborting: AbortableGroup
) -> None:
    gradient = torch.ones(3)
    group.allreduce([gradient], None)
    group.inner[0].tensors[0].fill_(7.0)
    assert gradient.tolist() == [1, 1, 1]


def test_a_collective_updates_nested_output_lists(group: Group, aborting: AbortableGroup) -> None:
    gathered = [[torch.zeros(2), torch.zeros(2)]]
    work: Any = group.allgather(gathered, [torch.ones(2)], None)
    group.inner[0].complete(3.0)
    assert work.wait()
    assert [tensor.tolist() for tensor in gathered[0]] == [[3, 3], [3, 3]]


def test_a_collective_without_tensors_completes(group: Group, aborting: AbortableGroup) -> None:
    work: Any = group.barrier()
    group.inner[0].complete(0.0)
    assert work.wait()


def test_wait_raises_the_backends_error(group: Group, aborting: AbortableGroup) -> None:
    gradient = torch.ones(3)
    work: Any = group.allreduce([gradient], None)
    group.inner[0].fail(RuntimeError("connection reset by peer"))
    with pytest.raises(RuntimeError, match="connection reset"):
        work.wait()
    assert gradient.tolist() == [1, 1, 1]


def test_wait_times_out(group: Group, aborting: AbortableGroup) -> None:
    work: Any = group.allreduce([torch.ones(3)], None)
    with pytest.raises(TimeoutError, match=r"did not complete within 0:00:00\.010000"):
        work.wait(timedelta(milliseconds=10))


def test_abort_unblocks_wait_and_leaves_the_gradient_unchanged(
    group: Group, aborting: AbortableGroup, pool: ThreadPoolExecutor
) -> None:
    gradient = torch.ones(3)
    work: Any = group.allreduce([gradient], None)
    chained = work.get_future().then(lambda future: future.wait())
    waiting = pool.submit(work.wait)
    aborting.abort(1)
    with pytest.raises(QuorumBroken, match=r"a member of quorum 0\.1 has failed"):
        waiting.result(DEADLINE_S)
    with pytest.raises(RuntimeError, match=r"a member of quorum 0\.1 has failed"):
        chained.wait()
    assert group.aborts == 1
    group.inner[0].complete(9.0)  # the peer resumes after the abort
    assert gradient.tolist() == [1, 1, 1]
    assert isinstance(work.exception(), QuorumBroken)


def test_the_backend_is_kept_until_abandoned_collectives_finish(
    group: Group, aborting: AbortableGroup
) -> None:
    gone = threading.Event()
    weakref.finalize(group._pg, gone.set)
    group.allreduce([torch.ones(3)], None)
    aborting.abort(1)
    assert group._pg is None and not gone.is_set()
    group.inner[0].complete(0.0)
    assert gone.wait(DEADLINE_S)


def test_an_aborted_quorum_rejects_new_collectives(group: Group, aborting: AbortableGroup) -> None:
    aborting.abort(1)
    with pytest.raises(QuorumBroken):
        group.allreduce([torch.ones(3)], None)
    group.reconfigure(opts(2))
    work: Any = group.allreduce([torch.ones(3)], None)
    group.inner[-1].complete(1.0)
    assert work.wait()


def test_abort_does_not_affect_other_quorums(group: Group, aborting: AbortableGroup) -> None:
    group.reconfigure(opts(2))
    work: Any = group.allreduce([torch.ones(3)], None)
    aborting.abort(1)
    assert group.aborts == 0
    group.inner[0].complete(1.0)
    assert work.wait()


def test_an_aborted_quorum_cannot_be_configured(group: Group, aborting: AbortableGroup) -> None:
    aborting.abort(2)
    with pytest.raises(QuorumBroken, match=r"quorum 0\.2"):
        group.reconfigure(opts(2))


def test_abort_unblocks_connecting_and_discards_the_late_backend(
    group: Group, aborting: AbortableGroup, pool: ThreadPoolExecutor
) -> None:
    group.connects.clear()
    group.connecting.clear()
    configuring = pool.submit(group.reconfigure, opts(2))
    assert group.connecting.wait(DEADLINE_S)
    aborting.abort(2)
    with pytest.raises(QuorumBroken):
        configuring.result(DEADLINE_S)
    group.connects.set()
    assert group._pg is None


def test_abort_unblocks_connecting_to_an_unresponsive_store(
    group: Group, aborting: AbortableGroup, pool: ThreadPoolExecutor
) -> None:
    asked, answer = threading.Event(), threading.Event()

    def connect(address: str) -> str:
        asked.set()
        assert answer.wait(DEADLINE_S)
        return address

    configuring = pool.submit(group.reconfigure, opts(2, connect))
    assert asked.wait(DEADLINE_S)
    aborting.abort(2)
    with pytest.raises(QuorumBroken):
        configuring.result(DEADLINE_S)
    answer.set()


def test_connection_errors_propagate_unchanged(group: Group, aborting: AbortableGroup) -> None:
    def connect(address: str) -> str:
        raise ConnectionRefusedError(address)

    with pytest.raises(ConnectionRefusedError):
        group.reconfigure(opts(2, connect))
    assert create_store_client(lambda address: address, "elsewhere") == "elsewhere"


def test_abort_reaches_the_group_inside_a_wrapper(group: Group) -> None:
    outer: Any = Group()
    outer._pg = group
    outer.reconfigure = group.reconfigure
    outer.allreduce = group.allreduce
    aborting = AbortableGroup(outer, Group)
    outer.reconfigure(opts(1))
    work: Any = outer.allreduce([torch.ones(3)], None)
    aborting.abort(1)
    with pytest.raises(QuorumBroken):
        work.wait()
    assert (group.aborts, outer.aborts, outer._pg) == (1, 0, group)


def test_a_collective_that_fails_to_start_does_not_retain_the_backend(
    group: Group, aborting: AbortableGroup
) -> None:
    gone = threading.Event()
    weakref.finalize(group._pg, gone.set)
    group._pg = None  # as if torchft had aborted the group itself
    with pytest.raises(AssertionError):
        group.allreduce([torch.ones(3)], None)
    aborting.abort(1)
    assert gone.wait(DEADLINE_S)


class Communicator:
    """A fake ProcessGroupTorchComms communicator. The real one cannot be reconfigured once finalized."""

    aborts = 0

    def abort(self) -> None:
        self.aborts += 1


def test_abort_targets_the_communicator_instead_of_its_group() -> None:
    group: Any = Group()
    group._comm = Communicator()
    outer: Any = Group()
    outer._pg = group
    outer.reconfigure = group.reconfigure
    aborting = AbortableGroup(outer, int)
    outer.reconfigure(opts(1))
    assert outer.errored() is None
    aborting.abort(1)
    assert (group._comm.aborts, group.aborts, outer.aborts) == (1, 0, 0)
    assert isinstance(outer.errored(), QuorumBroken), "the aborted step must not commit"
    outer.reconfigure(opts(2))
    assert outer.errored() is None
    group._comm = object()  # an older communicator without ``abort``
    aborting.abort(2)
    assert (group.aborts, outer.aborts) == (0, 0)


class Worker:
    """A fake subprocess of a ProcessGroupBaby."""

    is_killed = False

    def kill(self) -> None:
        self.is_killed = True


def test_abort_kills_the_subprocess_of_a_baby_group_and_unblocks_waiters(pool: ThreadPoolExecutor) -> None:
    """The abort must work while the pipe's other end is open, as during startup or in a forked child."""
    group: Any = Group()
    (ours, theirs), (future_end, _) = Pipe(), Pipe()
    group._p, group._pipe, group._future_pipe = Worker(), None, None
    group._futures_lock, group._futures = threading.Lock(), {}
    aborting = AbortableGroup(group, int)
    group.reconfigure(opts(1))
    aborting.abort(1)  # the group has no pipe to its subprocess yet
    group.reconfigure(opts(2))
    group._pipe, group._future_pipe = SimpleNamespace(_pipe=ours), SimpleNamespace(_pipe=future_end)
    future: torch.futures.Future[Any] = torch.futures.Future()
    group._futures = {7: SimpleNamespace(future=future)}
    waiting = pool.submit(ours.poll, DEADLINE_S)
    aborting.abort(2)
    assert waiting.result()
    with pytest.raises(EOFError):
        ours.recv()
    with pytest.raises(RuntimeError, match=r"a member of quorum 0\.2 has failed"):
        future.wait()
    assert group._p.is_killed and group.aborts == 0
    assert not theirs.closed


def test_a_backend_created_during_an_abort_is_aborted(pool: ThreadPoolExecutor) -> None:
    """With NCCL, there may be no group to abort yet when the failure notification arrives."""
    group: Any = Group()
    aborting = AbortableGroup(group, int)
    group.connects.clear()
    configuring = pool.submit(group.reconfigure, opts(1))
    assert group.connecting.wait(DEADLINE_S)
    aborting.abort(1)
    group.connects.set()
    with pytest.raises(QuorumBroken):
        configuring.result(DEADLINE_S)
    assert group._pg is None


class Native:
    """A group that, like PyTorch's native groups, does not allow setting attributes."""

    __slots__ = ()
    aborts: ClassVar[list[str]] = []

    def abort(self) -> None:
        self.aborts.append("aborted")


def test_a_native_group_is_aborted_without_being_patched() -> None:
    aborting = make_abortable(Native(), Group)
    aborting.abort(1)
    assert (Native.aborts, aborting.begun) == (["aborted"], 0)
    assert isinstance(make_abortable(Group(), Group), AbortableGroup)
    group = torch.distributed.ProcessGroup(0, 1)
    assert not isinstance(make_abortable(group, Group), AbortableGroup)


def test_a_non_gloo_group_returns_its_own_work_and_uses_its_own_abort() -> None:
    """Collectives return the group's original ``Work`` object, and an abort calls the group's ``abort()``."""
    other: Any = Group()
    aborting = AbortableGroup(other, int)
    other.reconfigure(opts(1))
    work = other.allreduce([torch.ones(3)], None)
    aborting.abort(1)
    assert isinstance(work, FakeWork)
    assert other.aborts == 1
