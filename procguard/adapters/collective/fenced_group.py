"""What every process group of ours is, whatever reduces in it: a fence around one quorum after the other.

A quorum is configured once, ids grow, and ``abort`` is sticky: it ends everything of that id, now or yet to
come, and nothing of any other. Whoever waits is freed by the result or by the quorum's end, whichever is
first; an operation that was given up never touches the caller's buffers. ``collective`` (numpy over TCP) and
``group`` (Gloo, NCCL) differ in how ranks meet and how they reduce. Nothing here opens a socket.
"""

from __future__ import annotations

import concurrent.futures
import inspect
import os
import threading
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from typing import Any, Generic, TypeVar

from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, UsageError
from procguard.wire.messages import QuorumId

ABORTED_COUNT_MAX = 256  # quorums aborted before they were configured
TASK_COUNT_MAX = 65_536  # each holds a copy of its buffers: more is a loop that never waits
IDLE_COUNT_MAX = 1_000  # memory that so many collectives had no use for is let go
_INT64_MIN, _INT64_MAX = -(2**63), 2**63 - 1


@dataclass(frozen=True)
class Place:
    """One rank's place in one quorum."""

    quorum_id: int
    rank: int
    handles: tuple[str, ...]
    secret: bytes = field(default=b"", repr=False)

    @property
    def world_size(self) -> int:
        return len(self.handles)

    def __str__(self) -> str:
        return f"quorum {QuorumId.of_packed(self.quorum_id)}"


class Task:
    """What is owed to a caller: a collective or, without payload, the quorum's connections."""

    def __init__(self, payload: Any = None) -> None:
        self.payload = payload
        self.future: Future[Any] = Future()
        self.future.set_running_or_notify_cancel()  # a caller's cancel() must not settle it behind our back


class GroupQuorum:
    """One configured quorum: its unfinished tasks in call order, and the error that ended it.

    The thread that takes a task out of it settles the task's future. ``timeout_s`` bounds each collective.
    """

    def __init__(self, place: Place, timeout_s: float, on_end: Callable[[], None] = lambda: None) -> None:
        self.place = place
        self.timeout_s = timeout_s
        self.forming = Task()
        self.error: CollectiveError | None = None  # once it is set, there are no tasks
        self._on_end = on_end
        self._tasks: OrderedDict[Task, None] = OrderedDict({self.forming: None})
        self._lock = threading.Lock()

    def register(self, task: Task) -> bool:
        """Own a collective that has not started. If the quorum has ended, fail it and return False."""
        with self._lock:
            if (error := self.error) is None:
                check_room(len(self._tasks))
                self._tasks[task] = None
                return True
        task.future.set_exception(fresh(error))
        return False

    def claim(self, task: Task) -> bool:
        """Take over the duty to settle a task. Returns False if it has been settled or failed meanwhile."""
        with self._lock:
            return self._tasks.pop(task, False) is None

    def end(self, error: CollectiveError) -> None:
        """Fail all current and future tasks, without blocking. The first error is kept."""
        with self._lock:
            if self.error is not None:
                return
            self.error = fresh(error)
            doomed, self._tasks = list(self._tasks), OrderedDict()
        self._fail(doomed, error)
        self._on_end()

    def _fail(self, tasks: Sequence[Task], error: CollectiveError) -> None:
        for task in tasks:
            task.future.set_exception(fresh(error))


M = TypeVar("M")
Q = TypeVar("Q", bound=GroupQuorum)


class GroupWork(Generic[Q]):
    """An all-reduce in flight."""

    def __init__(self, group: FencedGroup[Q], quorum: Q, future: Future[Any]) -> None:
        self._group = group
        self._quorum = quorum
        self._future = future  # and not the task, whose copy of the buffers is free once it is done

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the result is in the buffers, and return True; else raise what ended it.

        Longer than ``timeout`` (None: as long as any collective may take) is a ``CollectiveTimeout`` that
        ends the quorum: a rank that has given up one collective is out of step with its peers.
        """
        timeout_s = self._quorum.timeout_s if timeout is None else max(timeout.total_seconds(), 0)
        self._group._await(self._future, self._quorum, "allreduce", timeout_s)
        return True

    def get_future(self) -> Future[list[Any]]:
        """A future of the reduced buffers; it fails with the ``CollectiveError``. Its callbacks run on a
        thread of the group, on one that waits for the result, or on the one that ended the quorum: they must
        not block."""
        return self._future


class FencedGroup(ABC, Generic[Q]):
    """One quorum at a time, and the ids that are over.

    ``timeout`` bounds each collective, None: as ``configure`` is bounded, so that a Manager's own ``timeout``
    holds for both; ``host`` is the name or address at which the peers reach this machine (see ``advertise``).
    In a forked child the group is inert.
    """

    accepts_probes = True
    """``handle()`` is a TCP address that ignores connections from anything but a peer."""

    def __init__(self, timeout: timedelta | None, host: str | None) -> None:
        self._timeout_s = None if timeout is None else seconds(timeout)
        FencedGroup.advertise(self, "127.0.0.1" if host is None else host)
        self.given_host = None if host is None else self._host
        """The ``host`` argument, which a Manager advertises in place of the address that it detects."""
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._quorum: Q | None = None
        self._aborted: set[int] = set()  # only ids above the present quorum's
        self._aborted_up_to = _INT64_MIN - 1
        self._is_shut_down = False

    @cached_property
    def checks_steps(self) -> bool:
        """Whether ``allreduce`` takes ``step``. A subclass may override that method without the argument."""
        return "step" in inspect.signature(self.allreduce).parameters  # type: ignore[attr-defined]

    # --- what each kind does in its way -------------------------------------------------------------

    @abstractmethod
    def _new_quorum(self, place: Place, timeout_s: float) -> Q: ...

    @abstractmethod
    def _close(self) -> None:
        """Let go of everything; the present quorum has ended."""

    def _missing(self) -> str:
        """Whom or what is being waited for, if that is known; for the text of a timeout."""
        return ""

    # --- the protocol -------------------------------------------------------------------------------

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
                    self._aborted_up_to = min(self._aborted)  # whatever is older is over as well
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

    # --- inside -------------------------------------------------------------------------------------

    def _install(self, place: Place, timeout_s: float) -> Q:
        """Make this the present quorum, and end the one before."""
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
        """Wait for ``future``; when it takes too long, end the quorum."""
        try:
            future.exception(timeout_s)
        except (TimeoutError, concurrent.futures.TimeoutError):  # two classes in Python 3.10
            if not future.done():
                reason = f"{what} of {quorum.place} took longer than {timeout_s:g} s"
                if missing := self._missing():
                    reason += f": waiting for {missing}"
                quorum.end(CollectiveTimeout(reason, quorum.place.quorum_id))
        error = future.exception()  # the task's own, or None of a result that won the race
        if isinstance(error, CollectiveError):
            raise fresh(error)  # the future keeps its own: with a traceback it would keep all these frames

    def _is_inherited(self) -> bool:
        return os.getpid() != self._pid

    def _check_not_inherited(self) -> None:
        if self._is_inherited():
            raise UsageError("this process group belongs to the parent process; create one after the fork")


def fresh(error: CollectiveError) -> CollectiveError:
    """The same error without its traceback, whose frames would keep connections and gradients alive."""
    return type(error)(str(error), error.quorum_id)


def check_room(tasks_count: int) -> None:
    """Raise ``UsageError`` where one task more would be too many."""
    if tasks_count >= TASK_COUNT_MAX:
        raise UsageError(f"{TASK_COUNT_MAX} collectives are in flight; wait for some of them")


def check_place(
    handles: Sequence[str], rank: int, quorum_id: int, read_handle: Callable[[str], object]
) -> None:
    """Raise ``UsageError`` for arguments of ``configure`` that cannot be; ``read_handle`` does so, too."""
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
    """Why an id that is not greater than the present one cannot be configured."""
    if place.quorum_id < previous.place.quorum_id:
        return CollectiveAborted(f"{place} has ended: {previous.place} replaced it", place.quorum_id)
    if previous.error is not None:
        return type(previous.error)(f"{place} has ended: {previous.error}", place.quorum_id)
    return UsageError(f"{place} is already configured; each quorum needs a unique id")


class BufferPool(Generic[M]):
    """Memory that one collective after the other copies its operands to, so that a step allocates none.

    Flat arrays of one library, from any thread. A collective that is given up never gives its memory back:
    its backend may still write to it.

    Args:
        make: a new array, given its kind (dtype, device) and its number of elements.
    """

    def __init__(self, make: Callable[[Hashable, int], M]) -> None:
        self._make = make
        self._lock = threading.Lock()
        self._free: dict[tuple[Hashable, int], list[M]] = {}
        self._wanted_at: dict[tuple[Hashable, int], int] = {}
        self._count = 0

    def take(self, kind: Hashable, size: int) -> M:
        """Memory that nobody else has; what is in it is left over."""
        with self._lock:
            self._count += 1
            self._wanted_at[kind, size] = self._count
            free = self._free.get((kind, size))
            if free:
                return free.pop()
        return self._make(kind, size)

    def give_back(self, kind: Hashable, size: int, memory: M) -> None:
        """Nobody will read it or write to it any more."""
        with self._lock:
            self._free.setdefault((kind, size), []).append(memory)
            for key in [key for key, at in self._wanted_at.items() if self._count - at > IDLE_COUNT_MAX]:
                del self._wanted_at[key]
                self._free.pop(key, None)
