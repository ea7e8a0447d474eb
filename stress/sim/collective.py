"""Simulated collectives and state transfers between trainers.

A collective waits for all participants. As with NCCL, it hangs until an abort or a timeout if one never
arrives. It may also complete on one replica and fail on another. Handling a peer's crash is therefore left to
the lighthouse and the fence, which are under test.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from random import Random
from typing import Any

from procguard.errors import (
    CheckpointError,
    CollectiveAborted,
    CollectiveError,
    CollectiveMismatch,
    CollectiveTimeout,
)
from stress.sim.clock import VirtualClock
from stress.sim.gray import GrayKind, GrayState
from stress.sim.tasks import OsProcess, Task

COMPLETION_S = 0.002
TRANSFER_S = 0.08
RESULT_LOSS_PROBABILITY = 0.5
"""The probability that a replica misses a collective's result if a peer crashes during completion."""


class Gradient:
    """A reducible number. It is zero only if the replica contributes nothing."""

    def __init__(self, value: int, dtype: str = "float32") -> None:
        self.value = value
        self.dtype = dtype
        self.steps: set[int] = set()
        """The steps in which its summands were computed. Only the invariants read this."""

    def __setitem__(self, key: object, value: int) -> None:
        self.value = value


class _Operation:
    """One allreduce of one quorum."""

    def __init__(self) -> None:
        self.parts: dict[int, tuple[Gradient, SimWork]] = {}
        self.steps: set[int | None] = set()


class _Communicator:
    """The rendezvous and pending collectives of one quorum."""

    def __init__(self, handles: tuple[str, ...]) -> None:
        self.handles = handles
        self.joined: dict[int, SimGroup] = {}
        self.operations: dict[int, _Operation] = {}

    @property
    def is_complete(self) -> bool:
        return len(self.joined) == len(self.handles)


class Fabric:
    """The simulated data network between trainers."""

    def __init__(
        self,
        clock: VirtualClock,
        random: Random,
        gray_state: GrayState | None = None,
        *,
        compares_checksums: bool = True,
    ) -> None:
        self.compares_checksums = compares_checksums
        self.gray_state = gray_state or GrayState()
        self.groups: dict[str, SimGroup] = {}
        """The process groups by handle."""
        self.clock = clock
        self.random = random
        self.communicators: dict[int, _Communicator] = {}
        self.served: dict[str, tuple[int, Any, SimCheckpoints]] = {}
        self.refused: set[str] = set()

    def communicator(self, quorum_id: int, handles: Sequence[str]) -> _Communicator:
        communicator = self.communicators.setdefault(quorum_id, _Communicator(tuple(handles)))
        assert communicator.handles == tuple(handles), "one quorum ID names two memberships"
        return communicator

    def is_split(self, communicator: _Communicator) -> bool:
        """Return whether a network fault separates members of this quorum."""
        return self.gray_state.is_active and self.gray_state.splits(
            [self.groups[h].name for h in communicator.handles]
        )

    def unreachable(self, name: str, handles: Sequence[str]) -> tuple[str, ...]:
        """The handles that would fail a probe by this replica."""
        peers = [self.groups[handle] for handle in handles]
        return tuple(
            [
                p.handle()
                for p in peers
                if p.os_process.dead or p.has_left or self.gray_state.blocks(name, p.name)
            ]
        )


class SimWork:
    """A collective in flight."""

    def __init__(self, group: SimGroup, quorum_id: int) -> None:
        self.quorum_id = quorum_id
        self.future: Future[Any] = Future()
        self._group = group

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        limit_s = self._group.timeout_s if timeout is None else timeout.total_seconds()
        task = Task.current
        assert task is not None
        self.future.add_done_callback(lambda _: task.wake())
        if not task.wait_until(self.future.done, self._group.fabric.clock.now + limit_s):
            raise CollectiveTimeout("the peers did not arrive", self.quorum_id)
        self.future.result()
        return True

    def get_future(self) -> Future[Any]:
        return self.future


class SimGroup:
    """A trainer's simulated process group.

    Attributes:
        aborting: Called before each abort that the fence orders.
        configuring: Called before each quorum is configured.
        unfinished_comparison: The ID of the quorum in which a comparison is pending or has failed, or 0.
    """

    checks_steps = accepts_probes = True

    def __init__(
        self, fabric: Fabric, os_process: OsProcess, handle: str, timeout_s: float, name: str = ""
    ) -> None:
        fabric.groups[handle] = self
        self.name = name
        self.fabric = fabric
        self.os_process = os_process
        self.timeout_s = timeout_s
        self.present = 0
        self.rank = 0
        self.aborted: set[int] = set()
        self.aborting: Callable[[int], None] = lambda quorum_id: None
        self.configuring: Callable[[int], None] = lambda quorum_id: None
        self.has_left = False
        self.compares_checksums = fabric.compares_checksums
        self.unfinished_comparison = 0
        self._handle = handle
        self._operations = 0
        self._works: list[SimWork] = []
        self._waiting: Task | None = None

    def handle(self) -> str:
        return self._handle

    def advertise(self, host: str) -> None:
        """The fabric needs no host."""

    def configure(self, handles: Sequence[str], rank: int, quorum_id: int, timeout: timedelta) -> None:
        self.configuring(quorum_id)
        fabric, task = self.fabric, Task.current
        assert task is not None
        communicator = fabric.communicator(quorum_id, handles)
        assert handles[rank] == self._handle
        self.present, self.rank, self._operations = quorum_id, rank, 0
        self._works = [work for work in self._works if not work.future.done()]
        communicator.joined[rank] = self
        for peer in communicator.joined.values():
            peer.wake()
        self._waiting = task
        until = fabric.clock.now + timeout.total_seconds()
        task.wait_until(
            lambda: (
                (communicator.is_complete and not fabric.is_split(communicator)) or quorum_id in self.aborted
            ),
            until,
        )
        self._waiting = None
        if quorum_id in self.aborted:
            raise CollectiveAborted(f"quorum {quorum_id} was aborted", quorum_id)
        if not communicator.is_complete or fabric.is_split(communicator):
            raise CollectiveError("a peer cannot be reached", quorum_id)

    def wake(self) -> None:
        """Wake a pending ``configure`` to check whether all members have arrived."""
        if self._waiting is not None:
            self._waiting.wake()

    def allreduce(
        self, buffers: Sequence[Any], op: str = "sum", *, in_place: bool = False, step: int | None = None
    ) -> SimWork:
        work = SimWork(self, self.present)
        if self.present in self.aborted:
            work.fail(CollectiveAborted(f"quorum {self.present} was aborted", self.present))
            return work
        self._works.append(work)
        communicator = self.fabric.communicators[self.present]
        operation = communicator.operations.setdefault(self._operations, _Operation())
        self._operations += 1
        (buffer,) = buffers
        operation.parts[self.rank] = buffer, work
        operation.steps.add(step)
        if len(operation.parts) == len(communicator.handles) and not self.fabric.is_split(communicator):
            self._complete(communicator, operation)
        return work

    def compare_checksums(self, checksum: int, step: int, timeout: timedelta) -> bool:
        """Compare by sum. The negative step makes the operation mismatch a gradient's all-reduce."""
        total, self.unfinished_comparison = Gradient(checksum), self.present
        self.allreduce([total], step=-step).wait(timeout)
        self.unfinished_comparison = 0
        return total.value == checksum * len(self.fabric.communicators[self.present].handles)

    def _complete(self, communicator: _Communicator, operation: _Operation) -> None:
        total = sum(buffer.value for buffer, _ in operation.parts.values())
        communicator.operations = {
            nth: each for nth, each in communicator.operations.items() if each is not operation
        }
        dtypes = {buffer.dtype for buffer, _ in operation.parts.values()}
        if len(operation.steps) > 1 or len(dtypes) > 1:
            for _, work in tuple(operation.parts.values()):
                error = CollectiveMismatch("collectives of different steps or dtypes", work.quorum_id)
                self.fabric.clock.after(COMPLETION_S, work.fail, error)
            return
        steps = {step for buffer, _ in operation.parts.values() for step in buffer.steps}
        for rank, (buffer, work) in operation.parts.items():
            buffer.steps = steps
            delay_s = COMPLETION_S * self.fabric.random.random()
            self.fabric.clock.after(
                delay_s, communicator.joined[rank].receive, communicator, buffer, work, total
            )

    def receive(self, communicator: _Communicator, buffer: Gradient, work: SimWork, total: int) -> None:
        """Deliver the result, which may be lost if a peer has crashed or was cut off meanwhile."""
        has_lost_peer = any(
            peer.os_process.dead and not peer.has_left for peer in communicator.joined.values()
        )
        has_lost_peer = has_lost_peer or self.fabric.is_split(communicator)
        if work.future.done() or (has_lost_peer and self.fabric.random.random() < RESULT_LOSS_PROBABILITY):
            return
        buffer.value = total
        work.future.set_result([buffer])

    def abort(self, quorum_id: int) -> None:
        self.aborting(quorum_id)
        self.aborted.add(quorum_id)
        communicator = self.fabric.communicators.get(quorum_id)
        for operation in communicator.operations.values() if communicator else ():
            operation.parts.pop(self.rank, None)  # withdraw this rank's contribution
        for work in tuple(self._works):
            if work.quorum_id == quorum_id:
                work.fail(CollectiveAborted(f"quorum {quorum_id} was aborted", quorum_id))
        self.wake()

    def errored(self) -> Exception | None:
        return None

    def shutdown(self) -> None:
        """Mark a graceful exit, after which data that was already sent still arrives."""
        self.has_left = True


class SimCheckpoints:
    """One trainer's checkpoint transport."""

    def __init__(self, fabric: Fabric, os_process: OsProcess, name: str, replica_id: str = "") -> None:
        self.replica_id = replica_id
        self.os_process = os_process
        self._fabric = fabric
        self._name = name
        self._rounds = 0
        self._is_aborted = False
        self._readers: list[SimCheckpoints] = []
        self._waiting: Task | None = None

    def metadata(self) -> str:
        self._withdraw()
        self._rounds += 1
        self._is_aborted = False
        return self._where()

    def advertise(self, host: str) -> None:
        """The fabric needs no host."""

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        if self._is_aborted:
            raise CheckpointError(f"aborted: sending step {step}")
        self._fabric.served[self._where()] = step, state_dict, self

    def disallow_checkpoint(self) -> None:
        """Wait up to ``TRANSFER_S`` for active readers, then stop serving the state."""
        task = Task.current
        assert task is not None
        self._waiting = task
        task.wait_until(lambda: not self._readers, self._fabric.clock.now + TRANSFER_S)
        self._waiting = None
        self._withdraw()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        task, clock = Task.current, self._fabric.clock
        assert task is not None
        until = clock.now + timeout.total_seconds()
        while metadata not in self._fabric.served and not self._is_aborted and clock.now < until:
            if metadata in self._fabric.refused:
                break
            task.sleep(COMPLETION_S * (1 + 4 * self._fabric.random.random()))
        if self._is_aborted or metadata not in self._fabric.served:
            raise CheckpointError(f"no state at {metadata}")
        served_step, state, source = self._fabric.served[metadata]
        if served_step != step:
            raise CheckpointError(f"{metadata} serves step {served_step}, not {step}")
        gray_state = self._fabric.gray_state
        if gray_state.of(self.replica_id) is GrayKind.CANNOT_HEAL or gray_state.blocks(
            self.replica_id, source.replica_id
        ):
            raise CheckpointError(f"no route to {metadata}")
        source.begin_reading(self)
        try:
            task.sleep(TRANSFER_S * self._fabric.random.random())
        finally:
            source.end_reading(self)
        if (
            self._is_aborted
            or source.os_process.dead
            or self._fabric.served.get(metadata, (0, 0, 0))[1] is not state
        ):
            raise CheckpointError(f"the transfer from {metadata} was interrupted")
        return state

    def begin_reading(self, reader: SimCheckpoints) -> None:
        self._readers.append(reader)

    def end_reading(self, reader: SimCheckpoints) -> None:
        self._readers.remove(reader)
        if self._waiting is not None:
            self._waiting.wake()

    def abort(self) -> None:
        self._is_aborted = True
        self._fabric.refused.add(self._where())
        self._withdraw()

    def shutdown(self, wait: bool = True) -> None:
        self.abort()

    def _where(self) -> str:
        return f"{self._name} {self._rounds}"

    def _withdraw(self) -> None:
        self._fabric.served.pop(self._where(), None)
