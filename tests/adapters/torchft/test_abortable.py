"""``AbortableGroup`` patches a torchft process group so that its collectives can be aborted.

The backend is the PyTorch process group inside torchft's process group. torchft creates a new backend for
each quorum (the set of replicas that train together), and an abort applies to one quorum. The tests use fake
process groups and decide when each collective completes.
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
    pytest.skip("torch is not installed: pip install '.[torch]'", allow_module_level=True)

import torch

from procguard.adapters.torchft.abortable import (
    AbortableGroup,
    QuorumBroken,
    create_store_client,
    make_abortable,
)
from tests.harness.waiting import DEADLINE_S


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
        return lambda *arguments: None  # a no-op for the collectives that these tests do not use


def opts(uuid: int, store: Any = lambda address: address) -> SimpleNamespace:
    return SimpleNamespace(uuid=uuid, store=store)


@pytest.fixture
def group() -> Group:
    return Group()


@pytest.fixture
def abortable(group: Group) -> AbortableGroup:
    """Make ``group`` abortable, and configure it for quorum 1."""
    abortable = AbortableGroup(group, Group)
    group.reconfigure(opts(1))
    return abortable


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(4) as pool:
        yield pool


def test_a_completed_collective_updates_the_callers_tensors(group: Group, abortable: AbortableGroup) -> None:
    gradient = torch.ones(3)
    work: Any = group.allreduce([gradient], None)
    assert not work.is_completed()
    group.inner[0].complete(5.0)
    assert work.wait() and work.is_success()
    assert gradient.tolist() == [5, 5, 5]
    assert work.get_future().value()[0] is gradient
    assert work.result()[0] is gradient


def test_a_pending_collective_writes_to_copies_and_leaves_the_callers_tensors_unchanged(
    group: Group, abortable: AbortableGroup
) -> None:
    gradient = torch.ones(3)
    group.allreduce([gradient], None)
    group.inner[0].tensors[0].fill_(7.0)
    assert gradient.tolist() == [1, 1, 1]


def test_a_completed_allgather_updates_the_callers_nested_output_lists(
    group: Group, abortable: AbortableGroup
) -> None:
    gathered = [[torch.zeros(2), torch.zeros(2)]]
    work: Any = group.allgather(gathered, [torch.ones(2)], None)
    group.inner[0].complete(3.0)
    assert work.wait()
    assert [tensor.tolist() for tensor in gathered[0]] == [[3, 3], [3, 3]]


def test_a_barrier_completes_although_it_has_no_tensors(group: Group, abortable: AbortableGroup) -> None:
    work: Any = group.barrier()
    group.inner[0].complete(0.0)
    assert work.wait()


def test_wait_raises_the_backends_error_and_leaves_the_tensor_unchanged(
    group: Group, abortable: AbortableGroup
) -> None:
    gradient = torch.ones(3)
    work: Any = group.allreduce([gradient], None)
    group.inner[0].fail(RuntimeError("connection reset by peer"))
    with pytest.raises(RuntimeError, match="connection reset"):
        work.wait()
    assert gradient.tolist() == [1, 1, 1]


def test_wait_raises_timeout_error_if_the_collective_does_not_complete_in_time(
    group: Group, abortable: AbortableGroup
) -> None:
    work: Any = group.allreduce([torch.ones(3)], None)
    with pytest.raises(TimeoutError, match=r"did not complete within 0:00:00\.010000"):
        work.wait(timedelta(milliseconds=10))


def test_abort_unblocks_wait_and_leaves_the_gradient_unchanged(
    group: Group, abortable: AbortableGroup, pool: ThreadPoolExecutor
) -> None:
    gradient = torch.ones(3)
    work: Any = group.allreduce([gradient], None)
    chained = work.get_future().then(lambda future: future.wait())
    waiting = pool.submit(work.wait)
    abortable.abort(1)
    with pytest.raises(QuorumBroken, match=r"a member of quorum 0\.1 has failed"):
        waiting.result(DEADLINE_S)
    with pytest.raises(RuntimeError, match=r"a member of quorum 0\.1 has failed"):
        chained.wait()
    assert group.aborts == 1
    group.inner[0].complete(9.0)  # the backend completes the collective after the abort
    assert gradient.tolist() == [1, 1, 1]
    assert isinstance(work.exception(), QuorumBroken)


def test_an_aborted_backend_is_garbage_collected_only_after_its_pending_collective_finishes(
    group: Group, abortable: AbortableGroup
) -> None:
    gone = threading.Event()
    weakref.finalize(group._pg, gone.set)
    group.allreduce([torch.ones(3)], None)
    abortable.abort(1)
    assert group._pg is None and not gone.is_set()
    group.inner[0].complete(0.0)
    assert gone.wait(DEADLINE_S)


def test_new_collectives_raise_after_an_abort_until_the_group_is_reconfigured(
    group: Group, abortable: AbortableGroup
) -> None:
    abortable.abort(1)
    with pytest.raises(QuorumBroken):
        group.allreduce([torch.ones(3)], None)
    group.reconfigure(opts(2))
    work: Any = group.allreduce([torch.ones(3)], None)
    group.inner[-1].complete(1.0)
    assert work.wait()


def test_aborting_an_earlier_quorum_does_not_affect_the_collectives_of_the_current_quorum(
    group: Group, abortable: AbortableGroup
) -> None:
    group.reconfigure(opts(2))
    work: Any = group.allreduce([torch.ones(3)], None)
    abortable.abort(1)
    assert group.aborts == 0
    group.inner[0].complete(1.0)
    assert work.wait()


def test_reconfigure_raises_for_a_quorum_that_was_already_aborted(
    group: Group, abortable: AbortableGroup
) -> None:
    abortable.abort(2)
    with pytest.raises(QuorumBroken, match=r"quorum 0\.2"):
        group.reconfigure(opts(2))


def test_abort_unblocks_reconfigure_while_the_backend_is_connecting_and_leaves_no_backend(
    group: Group, abortable: AbortableGroup, pool: ThreadPoolExecutor
) -> None:
    group.connects.clear()
    group.connecting.clear()
    configuring = pool.submit(group.reconfigure, opts(2))
    assert group.connecting.wait(DEADLINE_S)
    abortable.abort(2)
    with pytest.raises(QuorumBroken):
        configuring.result(DEADLINE_S)
    connecting = [each for each in threading.enumerate() if each.name == "procguard-torchft-connect"]
    assert connecting
    group.connects.set()
    for thread in connecting:  # the abandoned attempt now creates its backend
        thread.join(DEADLINE_S)
        assert not thread.is_alive()
    assert group._pg is None


def test_abort_unblocks_reconfigure_while_it_connects_to_an_unresponsive_store(
    group: Group, abortable: AbortableGroup, pool: ThreadPoolExecutor
) -> None:
    asked, answer = threading.Event(), threading.Event()

    def connect(address: str) -> str:
        asked.set()
        assert answer.wait(DEADLINE_S)
        return address

    configuring = pool.submit(group.reconfigure, opts(2, connect))
    assert asked.wait(DEADLINE_S)
    abortable.abort(2)
    with pytest.raises(QuorumBroken):
        configuring.result(DEADLINE_S)
    answer.set()


def test_reconfigure_propagates_a_store_connection_error_unchanged(
    group: Group, abortable: AbortableGroup
) -> None:
    def connect(address: str) -> str:
        raise ConnectionRefusedError(address)

    with pytest.raises(ConnectionRefusedError):
        group.reconfigure(opts(2, connect))
    assert create_store_client(lambda address: address, "elsewhere") == "elsewhere"


def test_aborting_a_process_group_wrapper_aborts_the_inner_group_and_not_the_wrapper(group: Group) -> None:
    outer: Any = Group()
    outer._pg = group
    outer.reconfigure = group.reconfigure
    outer.allreduce = group.allreduce
    abortable = AbortableGroup(outer, Group)
    outer.reconfigure(opts(1))
    work: Any = outer.allreduce([torch.ones(3)], None)
    abortable.abort(1)
    with pytest.raises(QuorumBroken):
        work.wait()
    assert (group.aborts, outer.aborts, outer._pg) == (1, 0, group)


def test_a_collective_that_fails_to_start_does_not_keep_the_backend_from_being_garbage_collected(
    group: Group, abortable: AbortableGroup
) -> None:
    gone = threading.Event()
    weakref.finalize(group._pg, gone.set)
    group._pg = None  # simulates torchft aborting the process group on its own
    with pytest.raises(AssertionError):
        group.allreduce([torch.ones(3)], None)
    abortable.abort(1)
    assert gone.wait(DEADLINE_S)


class Communicator:
    """A fake ProcessGroupTorchComms communicator. The real one cannot be reconfigured once finalized."""

    aborts = 0

    def abort(self) -> None:
        self.aborts += 1


def test_aborting_a_torchcomms_group_aborts_only_its_communicator_and_sets_errored() -> None:
    """The group's own ``abort()`` would finalize the communicator, which could then not be reconfigured."""
    group: Any = Group()
    group._comm = Communicator()
    outer: Any = Group()
    outer._pg = group
    outer.reconfigure = group.reconfigure
    abortable = AbortableGroup(outer, int)
    outer.reconfigure(opts(1))
    assert outer.errored() is None
    abortable.abort(1)
    assert (group._comm.aborts, group.aborts, outer.aborts) == (1, 0, 0)
    assert isinstance(outer.errored(), QuorumBroken), "the aborted step must not commit"
    outer.reconfigure(opts(2))
    assert outer.errored() is None
    group._comm = object()  # simulates an older communicator that has no ``abort`` method
    abortable.abort(2)
    assert (group.aborts, outer.aborts) == (0, 0)


class Worker:
    """A fake subprocess of a ProcessGroupBaby."""

    is_killed = False

    def kill(self) -> None:
        self.is_killed = True


def test_aborting_a_subprocess_based_group_kills_the_subprocess_and_unblocks_waiting_threads(
    pool: ThreadPoolExecutor,
) -> None:
    """torchft's ``ProcessGroupBaby`` runs collectives in a subprocess and talks to it over a pipe.

    The abort must work even if another process, such as a forked child, keeps the other end of the pipe open.
    """
    group: Any = Group()
    (ours, theirs), (future_end, _) = Pipe(), Pipe()
    group._p, group._pipe, group._future_pipe = Worker(), None, None
    group._futures_lock, group._futures = threading.Lock(), {}
    abortable = AbortableGroup(group, int)
    group.reconfigure(opts(1))
    abortable.abort(1)  # an abort must also work before the pipe to the subprocess exists
    group.reconfigure(opts(2))
    group._pipe, group._future_pipe = SimpleNamespace(_pipe=ours), SimpleNamespace(_pipe=future_end)
    future: torch.futures.Future[Any] = torch.futures.Future()
    group._futures = {7: SimpleNamespace(future=future)}
    waiting = pool.submit(ours.poll, DEADLINE_S)
    abortable.abort(2)
    assert waiting.result()
    with pytest.raises(EOFError):
        ours.recv()
    with pytest.raises(RuntimeError, match=r"a member of quorum 0\.2 has failed"):
        future.wait()
    assert group._p.is_killed and group.aborts == 0
    assert not theirs.closed


def test_a_backend_that_finishes_connecting_after_an_abort_is_aborted_and_reconfigure_raises(
    pool: ThreadPoolExecutor,
) -> None:
    """With NCCL, a peer can fail while the backend is being created, when there is nothing to abort yet."""
    group: Any = Group()
    abortable = AbortableGroup(group, int)
    group.connects.clear()
    configuring = pool.submit(group.reconfigure, opts(1))
    assert group.connecting.wait(DEADLINE_S)
    abortable.abort(1)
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


def test_a_native_pytorch_group_is_not_patched_and_is_aborted_through_its_own_abort_method() -> None:
    abortable = make_abortable(Native(), Group)
    abortable.abort(1)
    assert (Native.aborts, abortable.begun) == (["aborted"], 0)
    assert isinstance(make_abortable(Group(), Group), AbortableGroup)
    group = torch.distributed.ProcessGroup(0, 1)
    assert not isinstance(make_abortable(group, Group), AbortableGroup)


def test_a_non_gloo_group_returns_its_own_work_and_uses_its_own_abort() -> None:
    """Collectives return the group's original ``Work`` object, and an abort calls the group's ``abort()``."""
    other: Any = Group()
    abortable = AbortableGroup(other, int)
    other.reconfigure(opts(1))
    work = other.allreduce([torch.ones(3)], None)
    abortable.abort(1)
    assert isinstance(work, FakeWork)
    assert other.aborts == 1
