"""``FencedGroup``: the base of the built-in process groups. It isolates each quorum's operations.

Each quorum is configured once, and quorum IDs increase. ``abort(quorum_id)`` fails all current and future
operations of that quorum, and does not affect other quorums. A thread that waits for an operation wakes when
the result arrives or the quorum ends. An abandoned operation never writes to the caller's buffers. Subclasses
(NumPy over TCP, Gloo, NCCL) define how ranks connect and reduce. This module opens no sockets.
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

from procguard.client.step.process_group import ProcessGroup
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, UsageError
from procguard.wire.messages import QuorumId

ABORTED_COUNT_MAX = 256  # the number of remembered quorum IDs that were aborted before ``configure``
TASK_COUNT_MAX = 65_536  # each task copies its buffers; more tasks suggest a loop that never waits
IDLE_COUNT_MAX = 1_000  # pooled memory that goes unused for this many collectives is freed
_INT64_MIN, _INT64_MAX = -(2**63), 2**63 - 1


@dataclass(frozen=True)
class Place:
    """One rank's position in one quorum."""

    quorum_id: int
    rank: int
    handles: tuple[str, ...]
    """The address of each rank, in rank order."""
    secret: bytes = field(default=b"", repr=False)

    @property
    def world_size(self) -> int:
        return len(self.handles)

    def __str__(self) -> str:
        return f"quorum {QuorumId.of_packed(self.quorum_id)}"


class Task:
    """A pending collective. A task without a payload represents the quorum's connection setup."""

    def __init__(self, payload: Any = None) -> None:
        self.payload = payload
        self.future: Future[Any] = Future()
        self.future.set_running_or_notify_cancel()  # prevents callers from canceling the future


class GroupQuorum:
    """One configured quorum: its unfinished tasks in call order, and the error that ended it.

    The thread that removes a task from the quorum must set the result or exception of the task's future.
    ``timeout_s`` limits each collective.
    """

    def __init__(self, place: Place, timeout_s: float, on_end: Callable[[], None] = lambda: None) -> None:
        self.place = place
        self.timeout_s = timeout_s
        self.forming = Task()
        """The task that connects the ranks."""
        self.error: CollectiveError | None = None  # once it is set, there are no tasks
        self._on_end = on_end
        self._tasks: OrderedDict[Task, None] = OrderedDict({self.forming: None})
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
        """Remove a task so that the caller can complete its future. Returns False if already removed."""
        with self._lock:
            return self._tasks.pop(task, False) is None

    def end(self, error: CollectiveError) -> None:
        """Fail all current and future tasks, without blocking. The first error is kept."""
        with self._lock:
            if self.error is not None:
                return
            self.error = without_traceback(error)
            pending, self._tasks = list(self._tasks), OrderedDict()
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
        self._future = future  # holding the task instead would keep its buffer copy alive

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

        Callbacks must not block. They run on a group thread, a waiting thread, or the thread that ended the
        quorum.
        """
        return self._future


class FencedGroup(ProcessGroup, Generic[Q]):
    """Tracks the current quorum and the aborted quorum IDs.

    ``timeout`` limits each collective. It defaults to the timeout that the Manager passes to ``configure``.
    ``host`` is the address at which peers reach this machine (see ``advertise``). A forked child cannot use
    the group.
    """

    accepts_probes = True
    """Peers may open and close TCP connections to ``handle()`` to test the network."""

    def __init__(self, timeout: timedelta | None, host: str | None) -> None:
        self._timeout_s = None if timeout is None else seconds(timeout)
        FencedGroup.advertise(self, "127.0.0.1" if host is None else host)
        self.given_host = None if host is None else self._host
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._quorum: Q | None = None
        self._aborted: set[int] = set()  # only IDs above the current quorum's
        self._aborted_up_to = _INT64_MIN - 1
        self._is_shut_down = False

    @cached_property
    def checks_steps(self) -> bool:  # type: ignore[override]
        """Whether ``allreduce`` can check that all replicas are at the same step.

        False if a subclass overrides ``allreduce`` without the ``step`` parameter.
        """
        return "step" in inspect.signature(self.allreduce).parameters

    # --- subclass hooks

    @abstractmethod
    def _new_quorum(self, place: Place, timeout_s: float) -> Q: ...

    @abstractmethod
    def _close(self) -> None:
        """Release all resources. The current quorum has already ended."""

    def _missing(self) -> str:
        """Describe what the group is waiting for, if known, for timeout messages."""
        return ""

    # --- the process group interface

    def advertise(self, host: str) -> None:
        """Set the host that ``handle()`` returns. The default, 127.0.0.1, is only reachable locally."""
        if not host:
            raise UsageError("the host to advertise is empty; pass a name or address the peers can reach")
        self._host = host.removeprefix("[").removesuffix("]")

    def abort(self, quorum_id: int) -> None:
        """Abort all current and future operations of one quorum. Thread-safe."""
        if self._is_inherited():
            return
        with self._lock:
            quorum = self._quorum
            if quorum is None or quorum_id > quorum.place.quorum_id:
                self._aborted.add(quorum_id)
                if len(self._aborted) > ABORTED_COUNT_MAX:
                    self._aborted_up_to = min(self._aborted)  # treat all older IDs as aborted too
                    self._aborted.remove(self._aborted_up_to)
        if quorum is not None and quorum_id == quorum.place.quorum_id:
            quorum.end(CollectiveAborted(f"{quorum.place} was aborted", quorum_id))

    def errored(self) -> Exception | None:
        """Return the error that ended the current quorum, or None. ``configure`` resets it."""
        quorum = self._quorum
        return None if quorum is None else quorum.error

    def shutdown(self) -> None:
        """Abort pending operations and release all resources. Safe to call repeatedly."""
        if self._is_inherited():
            return
        with self._lock:
            self._is_shut_down = True
            quorum = self._quorum
        if quorum is not None:
            reason = f"{quorum.place} ended: the process group was shut down"
            quorum.end(CollectiveAborted(reason, quorum.place.quorum_id))
        self._close()

    # --- internals

    def _install(self, place: Place, timeout_s: float) -> Q:
        """Create the new current quorum, and end the previous one."""
        self._check_not_inherited()
        quorum_id = place.quorum_id
        with self._lock:
            if self._is_shut_down:
                raise UsageError("this process group was shut down; create a new one")
            previous = self._quorum
            if previous is not None and quorum_id <= previous.place.quorum_id:
                raise _not_later(previous, place)
            quorum = self._new_quorum(place, timeout_s if self._timeout_s is None else self._timeout_s)
            self._quorum = quorum
            is_aborted = quorum_id in self._aborted or quorum_id <= self._aborted_up_to
            self._aborted = {aborted for aborted in self._aborted if aborted > quorum_id}
        if previous is not None:
            reason = f"{previous.place} ended: {place} replaced it"
            previous.end(CollectiveAborted(reason, previous.place.quorum_id))
        if is_aborted:
            quorum.end(CollectiveAborted(f"{place} was aborted", quorum_id))
        return quorum

    def _await(self, future: Future[Any], quorum: Q, what: str, timeout_s: float) -> None:
        """Wait for ``future``, and end the quorum on timeout."""
        try:
            future.exception(timeout_s)
        except (TimeoutError, concurrent.futures.TimeoutError):  # two classes in Python 3.10
            if not future.done():
                reason = f"{what} of {quorum.place} took longer than {timeout_s:g} s"
                if missing := self._missing():
                    reason += f": waiting for {missing}"
                quorum.end(CollectiveTimeout(reason, quorum.place.quorum_id))
        error = future.exception()  # None if the result arrived just before the timeout took effect
        if isinstance(error, CollectiveError):
            raise without_traceback(
                error
            )  # a copy, so that the future's error does not keep these frames alive

    def _is_inherited(self) -> bool:
        return os.getpid() != self._pid

    def _check_not_inherited(self) -> None:
        if self._is_inherited():
            raise UsageError("this process group belongs to the parent process; create one after the fork")


def without_traceback(error: CollectiveError) -> CollectiveError:
    """Copy an error without its traceback, whose frames would keep connections and gradients alive."""
    return type(error)(str(error), error.quorum_id)


def check_capacity(tasks_count: int) -> None:
    """Raise ``UsageError`` if no more tasks may be in flight."""
    if tasks_count >= TASK_COUNT_MAX:
        raise UsageError(f"{TASK_COUNT_MAX} collectives are in flight; wait for some of them")


def check_place(
    handles: Sequence[str], rank: int, quorum_id: int, read_handle: Callable[[str], object]
) -> None:
    """Validate the arguments of ``configure``. Raises ``UsageError``.

    ``read_handle`` must raise ``UsageError`` for an invalid handle.
    """
    if not 0 <= rank < len(handles):
        raise UsageError(f"rank {rank} is not one of {len(handles)} handles; ranks count from 0")
    if not _INT64_MIN <= quorum_id <= _INT64_MAX:
        raise UsageError(f"quorum_id {quorum_id} does not fit into 64 bits; pass the packed quorum id")
    for handle in handles:
        read_handle(handle)


def seconds(timeout: timedelta) -> float:
    if timeout <= timedelta(0):
        raise UsageError(f"timeout {timeout} is not positive; use for example timedelta(seconds=60)")
    return timeout.total_seconds()


def _not_later(previous: GroupQuorum, place: Place) -> Exception:
    """Return the error for configuring an ID that is not greater than the current one."""
    if place.quorum_id < previous.place.quorum_id:
        return CollectiveAborted(f"{place} has ended: {previous.place} replaced it", place.quorum_id)
    if previous.error is not None:
        return type(previous.error)(f"{place} has ended: {previous.error}", place.quorum_id)
    return UsageError(f"{place} is already configured; each quorum needs a unique id")


class BufferPool(Generic[M]):
    """A thread-safe pool of flat arrays for operand copies, so that steps do not allocate memory.

    An abandoned collective's arrays never return to the pool, because the backend may still write to them.

    Args:
        make: returns a new array, given its kind (dtype, device) and its number of elements.
    """

    def __init__(self, make: Callable[[Hashable, int], M]) -> None:
        self._make = make
        self._lock = threading.Lock()
        self._free: dict[tuple[Hashable, int], list[M]] = {}
        self._last_taken_at: dict[tuple[Hashable, int], int] = {}
        """For each kind and size, the number of the ``take`` call that last requested it."""
        self._count = 0

    def take(self, kind: Hashable, size: int) -> M:
        """Return an uninitialized array for the caller's exclusive use."""
        with self._lock:
            self._count += 1
            self._last_taken_at[kind, size] = self._count
            free = self._free.get((kind, size))
            if free:
                return free.pop()
        return self._make(kind, size)

    def give_back(self, kind: Hashable, size: int, memory: M) -> None:
        """Return an array to the pool. It must no longer be read or written."""
        with self._lock:
            self._free.setdefault((kind, size), []).append(memory)
            for key in [key for key, at in self._last_taken_at.items() if self._count - at > IDLE_COUNT_MAX]:
                del self._last_taken_at[key]
                self._free.pop(key, None)
