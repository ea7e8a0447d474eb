"""``FencedGroup``: the base class of ProcGuard's abortable process groups (NumPy over TCP, Gloo, NCCL).

A *quorum* is the set of replicas that currently train together. The group is reconfigured for each new
quorum, and quorum IDs only increase. The ID acts as a fencing token: ``abort(quorum_id)`` fails all pending
and future operations of that quorum, and of no other. An aborted operation wakes its waiters and never writes
to the caller's buffers, unless the caller has allowed that with ``in_place``.
"""

from __future__ import annotations

import concurrent.futures
import inspect
import os
import threading
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from typing import Any, Generic, TypeVar

from procguard.client.console import internal_id
from procguard.client.step.process_group import ProcessGroup
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, UsageError
from procguard.wire.messages import QuorumId

ABORTED_COUNT_MAX = 256  # how many aborts to remember for quorums that are not configured yet
TASK_COUNT_MAX = 65_536  # bounds memory use if the caller never waits, since each task copies its buffers
IDLE_COUNT_MAX = 1_000  # BufferPool frees arrays that go unused for this many ``take`` calls
_INT64_MIN = -(2**63)
_INT64_MAX = 2**63 - 1


@dataclass(frozen=True)
class QuorumConfig:
    """The arguments of ``configure``: a quorum, its members, and this process's rank among them."""

    quorum_id: int
    rank: int
    handles: tuple[str, ...]
    """The address of each rank, in rank order."""
    secret: bytes = field(default=b"", repr=False)

    @property
    def world_size(self) -> int:
        return len(self.handles)

    def __str__(self) -> str:
        return internal_id(f"quorum {QuorumId.of_packed(self.quorum_id)}", "the quorum")


class Task:
    """A pending collective or, if ``payload`` is None, the pending connection setup of a quorum."""

    def __init__(self, payload: Any = None) -> None:
        self.payload = payload
        self.future: Future[Any] = Future()
        self.future.set_running_or_notify_cancel()  # prevents callers from canceling the future


class GroupQuorum:
    """The state of one quorum: its pending tasks in call order and, once it has ended, its error.

    Several threads may race to finish a pending task. The thread that removes the task from the quorum, with
    ``claim`` or ``end``, must complete the task's future. ``timeout_s`` is the timeout per collective.
    """

    def __init__(
        self, config: QuorumConfig, timeout_s: float, on_end: Callable[[], None] = lambda: None
    ) -> None:
        self.config = config
        self.timeout_s = timeout_s
        self.connect_task = Task()
        self.error: CollectiveError | None = None
        self._on_end = on_end
        self._tasks: OrderedDict[Task, None] = OrderedDict({self.connect_task: None})
        self._lock = threading.Lock()

    def register(self, task: Task) -> bool:
        """Track a new collective. If the quorum has ended, fail the task and return False."""
        with self._lock:
            if (error := self.error) is None:
                check_capacity(len(self._tasks))
                self._tasks[task] = None
                return True
        task.future.set_exception(without_traceback(error))
        return False

    def claim(self, task: Task) -> bool:
        """Remove ``task`` and return True, or return False if another thread has already removed it."""
        with self._lock:
            # ``_tasks`` is an ordered set, in which every value is None.
            return self._tasks.pop(task, False) is None

    def end(self, error: CollectiveError) -> None:
        """Fail all pending and future tasks with ``error``. Idempotent and non-blocking."""
        with self._lock:
            if self.error is not None:
                return
            self.error = without_traceback(error)
            pending = list(self._tasks)
            self._tasks = OrderedDict()
        self._fail(pending, error)
        self._on_end()

    def _fail(self, tasks: Sequence[Task], error: CollectiveError) -> None:
        for task in tasks:
            task.future.set_exception(without_traceback(error))


M = TypeVar("M")
Q = TypeVar("Q", bound=GroupQuorum)


class GroupWork(Generic[Q]):
    """An all-reduce in flight."""

    def __init__(self, group: FencedGroup[Q], quorum: Q, future: Future[Any]) -> None:
        self._group = group
        self._quorum = quorum
        self._future = future  # not the whole Task, which would keep its copy of the buffers alive

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the result is in the buffers and return True, or raise the collective's error.

        If ``timeout`` (default: the collective timeout) expires, raise ``CollectiveTimeout`` and end the
        quorum, because a rank that abandons a collective is out of sync with its peers.
        """
        timeout_s = self._quorum.timeout_s if timeout is None else max(timeout.total_seconds(), 0)
        self._group._await(self._future, self._quorum, "allreduce", timeout_s)
        return True

    def get_future(self) -> Future[list[Any]]:
        """Return a future of the reduced buffers, which may fail with a ``CollectiveError``.

        Callbacks must not block. They may run on any thread that completes, awaits or aborts the operation.
        """
        return self._future


class FencedGroup(ProcessGroup, Generic[Q]):
    """A process group that can be aborted and reconfigured. It cannot be used in a forked child.

    Args:
        timeout: the timeout per collective. Defaults to the timeout that is passed to ``configure``.
        host: the address at which peers reach this machine.
    """

    accepts_probes = True
    """Peers may open and close TCP connections to ``handle()`` to test the network."""

    def __init__(self, timeout: timedelta | None, host: str | None) -> None:
        self._timeout_s = None if timeout is None else positive_seconds(timeout)
        FencedGroup.advertise(self, "127.0.0.1" if host is None else host)
        self.given_host = None if host is None else self._host
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._quorum: Q | None = None
        self._aborted: set[int] = set()  # aborted quorums that are not configured yet
        self._aborted_up_to = _INT64_MIN - 1
        self._is_shut_down = False

    @cached_property
    def checks_steps(self) -> bool:  # type: ignore[override]
        """Whether ``allreduce`` can check that all replicas are at the same step.

        False if a subclass overrides ``allreduce`` without the ``step`` parameter.
        """
        return "step" in inspect.signature(self.allreduce).parameters

    @abstractmethod
    def _new_quorum(self, config: QuorumConfig, timeout_s: float) -> Q: ...

    @abstractmethod
    def _close(self) -> None:
        """Release all resources. The current quorum has already ended."""

    def _describe_wait(self) -> tuple[str, tuple[int, ...]]:
        """Return what the group is blocked on, as text and as ranks. Both are empty if it is unknown."""
        return "", ()

    def advertise(self, host: str) -> None:
        """Set the host that ``handle()`` returns. The default, 127.0.0.1, is only reachable locally."""
        if not host:
            raise UsageError("the host to advertise is empty; pass a name or address the peers can reach")
        self._host = host.removeprefix("[").removesuffix("]")

    def abort(self, quorum_id: int) -> None:
        """Abort all pending and future operations of one quorum. Thread-safe."""
        if self._in_forked_child():
            return
        with self._lock:
            quorum = self._quorum
            # A failure notification can arrive before its quorum is configured. ``_switch_quorum`` then
            # applies it.
            if quorum is None or quorum_id > quorum.config.quorum_id:
                self._aborted.add(quorum_id)
                if len(self._aborted) > ABORTED_COUNT_MAX:
                    self._aborted_up_to = min(self._aborted)  # quorum IDs up to this one count as aborted
                    self._aborted.remove(self._aborted_up_to)
        if quorum is not None and quorum_id == quorum.config.quorum_id:
            quorum.end(CollectiveAborted(f"{quorum.config} was aborted", quorum_id))

    def errored(self) -> Exception | None:
        """Return the error that ended the current quorum, or None. ``configure`` resets it."""
        quorum = self._quorum
        return None if quorum is None else quorum.error

    def shutdown(self) -> None:
        """Abort pending operations and release all resources. Idempotent."""
        if self._in_forked_child():
            return
        with self._lock:
            self._is_shut_down = True
            quorum = self._quorum
        if quorum is not None:
            reason = f"{quorum.config} ended: the process group was shut down"
            quorum.end(CollectiveAborted(reason, quorum.config.quorum_id))
        self._close()

    def _switch_quorum(self, config: QuorumConfig, timeout_s: float) -> Q:
        """Replace the current quorum with a new one, which has already ended if it was aborted early."""
        self._check_not_forked()
        quorum_id = config.quorum_id
        with self._lock:
            if self._is_shut_down:
                raise UsageError("this process group was shut down; create a new one")
            previous = self._quorum
            if previous is not None and quorum_id <= previous.config.quorum_id:
                raise _stale_quorum_error(previous, config)
            quorum = self._new_quorum(config, timeout_s if self._timeout_s is None else self._timeout_s)
            self._quorum = quorum
            is_aborted = quorum_id in self._aborted or quorum_id <= self._aborted_up_to
            self._aborted = {aborted for aborted in self._aborted if aborted > quorum_id}
        if previous is not None:
            reason = f"{previous.config} ended: {config} replaced it"
            previous.end(CollectiveAborted(reason, previous.config.quorum_id))
        if is_aborted:
            quorum.end(CollectiveAborted(f"{config} was aborted", quorum_id))
        return quorum

    def _await(self, future: Future[Any], quorum: Q, what: str, timeout_s: float) -> None:
        """Wait for ``future``, and end the quorum on timeout.

        Errors are raised as copies, so that the future does not keep the caller's frames alive.
        """
        try:
            future.exception(timeout_s)
        except (TimeoutError, concurrent.futures.TimeoutError):  # distinct classes before Python 3.11
            if not future.done():
                reason = f"{what} of {quorum.config} took longer than {timeout_s:g} s"
                missing, ranks = self._describe_wait()
                if missing:
                    reason += f": waiting for {missing}"
                quorum.end(CollectiveTimeout(reason, quorum.config.quorum_id, ranks))
        error = future.exception()  # None if the result won the race against the timeout
        if isinstance(error, CollectiveError):
            raise without_traceback(error)

    def _in_forked_child(self) -> bool:
        return os.getpid() != self._pid

    def _check_not_forked(self) -> None:
        if self._in_forked_child():
            raise UsageError("this process group belongs to the parent process; create one after the fork")


def without_traceback(error: CollectiveError) -> CollectiveError:
    """Copy an error without its traceback, whose frames would keep connections and gradients alive."""
    copy = type(error)(str(error), error.quorum_id)
    vars(copy).update(vars(error))
    return copy


def check_capacity(tasks_count: int) -> None:
    if tasks_count >= TASK_COUNT_MAX:
        raise UsageError(f"{TASK_COUNT_MAX} collectives are in flight; wait for some of them")


def check_configure_args(
    handles: Sequence[str], rank: int, quorum_id: int, parse_handle: Callable[[str], object]
) -> None:
    """Validate the arguments of ``configure``.

    ``parse_handle`` must raise ``UsageError`` for a bad handle.
    """
    if not 0 <= rank < len(handles):
        raise UsageError(f"rank {rank} is not one of {len(handles)} handles; ranks count from 0")
    if not _INT64_MIN <= quorum_id <= _INT64_MAX:
        raise UsageError(f"quorum_id {quorum_id} does not fit into 64 bits; pass the packed quorum id")
    for handle in handles:
        parse_handle(handle)


def positive_seconds(timeout: timedelta) -> float:
    if timeout <= timedelta(0):
        raise UsageError(f"timeout {timeout} is not positive; use for example timedelta(seconds=60)")
    return timeout.total_seconds()


def _stale_quorum_error(previous: GroupQuorum, config: QuorumConfig) -> Exception:
    if config.quorum_id < previous.config.quorum_id:
        return CollectiveAborted(f"{config} has ended: {previous.config} replaced it", config.quorum_id)
    if previous.error is not None:
        return type(previous.error)(f"{config} has ended: {previous.error}", config.quorum_id)
    return UsageError(f"{config} is already configured; each quorum needs a unique id")


class BufferPool(Generic[M]):
    """A thread-safe pool of flat arrays, so that collectives can copy their inputs without allocating.

    The arrays of an aborted collective never return to the pool, because the backend may still write to them.

    Args:
        allocate: creates an array, given its ``kind`` (dtype and device) and its number of elements.
    """

    def __init__(self, allocate: Callable[[Hashable, int], M]) -> None:
        self._allocate = allocate
        self._lock = threading.Lock()
        self._free: dict[tuple[Hashable, int], list[M]] = {}
        self._last_taken_at: dict[tuple[Hashable, int], int] = {}
        self._take_count = 0

    def take(self, kind: Hashable, size: int) -> M:
        """Return an uninitialized array for the caller's exclusive use."""
        with self._lock:
            self._take_count += 1
            self._last_taken_at[kind, size] = self._take_count
            free = self._free.get((kind, size))
            if free:
                return free.pop()
        return self._allocate(kind, size)

    def release(self, kind: Hashable, size: int, memory: M) -> None:
        """Return an array to the pool. It must no longer be read or written."""
        with self._lock:
            self._free.setdefault((kind, size), []).append(memory)
            idle = [key for key, at in self._last_taken_at.items() if self._take_count - at > IDLE_COUNT_MAX]
            for key in idle:
                del self._last_taken_at[key]
                self._free.pop(key, None)
