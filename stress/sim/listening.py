"""A trainer's listeners in virtual time: links, thread and process sessions, and the failure-handling thread.

The loop, the session and the keeper are real. The kernel is simulated: which descriptors are readable, which
processes run, and when an exit becomes visible.
"""

from __future__ import annotations

import selectors
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from itertools import count
from math import inf
from random import Random
from typing import Any, Protocol

from procguard.client.group.service import GroupService
from procguard.client.membership.listener import EXIT_DELAY_S
from procguard.client.membership.listener_hosts import Listener
from procguard.client.membership.listener_loop import ListenerLoop, TrainerWatch
from procguard.client.membership.listener_supervisor import FailureObserver, ListenerSupervisor
from procguard.client.membership.session import Session, TrainerStatus
from procguard.transport.base import RankServer
from procguard.wire.listener_messages import LinkMessage, StopListener
from procguard.wire.messages import Cause, Phase, StopScope, listener_topic
from stress.sim.clock import Alarm, VirtualClock
from stress.sim.network import MemberEnd, Network, Path
from stress.sim.tasks import OsProcess, Task

LINK_S = 0.00005
BOOT_FIRST_S, BOOT_LAST_S = 0.03, 0.45
"""The range of a listener's startup time, from an idle to a loaded machine."""
LINK_BACKLOG_MAX = 10_000
_NONCE_BYTES = 16


class Link:
    """One end of a link. Messages arrive in order after a short delay."""

    def __init__(self, clock: VirtualClock, number: int, on_readable: Callable[[], None]) -> None:
        self.other: Link | None = None
        self._clock = clock
        self._number = number
        self._on_readable = on_readable
        self._inbox: deque[LinkMessage] = deque()
        self._is_ended = False
        self._end_is_known = False

    @property
    def readable(self) -> bool:
        """Whether a message or the end of the link is unread."""
        return bool(self._inbox) or (self._is_ended and not self._end_is_known)

    def fileno(self) -> int:
        return self._number

    def send(self, message: LinkMessage) -> bool:
        other = self.other
        if other is None or self._is_ended:
            return False
        self._clock.after(LINK_S, other._arrive, message)
        return True

    def receive(self) -> list[LinkMessage] | None:
        if not self._inbox and self._is_ended:
            self._end_is_known = True
            return None
        messages = list(self._inbox)
        self._inbox.clear()
        return messages

    def close(self) -> None:
        other, self.other = self.other, None
        if other is not None:
            self._clock.after(LINK_S, other._end)

    def _arrive(self, message: LinkMessage) -> None:
        if self.other is not None:
            assert len(self._inbox) < LINK_BACKLOG_MAX
            self._inbox.append(message)
            self._on_readable()

    def _end(self) -> None:
        self._is_ended = True
        self._on_readable()


class Status:
    """The trainer's status, normally kept in shared memory."""

    def __init__(self) -> None:
        self.phase, self.progress, self.step, self.stop_scope = Phase.STARTING, 0, 0, StopScope.NONE
        self.vitals = 0, 0
        self.group_decisions = [0, 0]

    def write(
        self,
        *,
        phase: Phase | None = None,
        progress: int | None = None,
        step: int | None = None,
        stop_scope: StopScope | None = None,
    ) -> None:
        self.stop_scope = self.stop_scope if stop_scope is None else stop_scope
        self.phase = self.phase if phase is None else phase
        self.progress = self.progress if progress is None else progress
        self.step = self.step if step is None else step


class Watched(Protocol):
    """The trainer's process as its sessions see it."""

    os_process: OsProcess
    status: Status
    is_stopped: bool
    cause: Cause | None
    """The cause of the exit, once it is visible."""


class _ThreadWatch:
    """The view from a thread of the trainer, which never sees it exited or suspended."""

    def __init__(self, trainer: Watched) -> None:
        self._trainer = trainer

    def fds(self) -> Sequence[int]:
        return ()

    def poll(self) -> tuple[TrainerStatus, Cause | None]:
        status = self._trainer.status
        return TrainerStatus(
            status.phase, status.progress, status.step, False, status.stop_scope, *status.vitals
        ), None


class _ProcessWatch:
    """The view from a listener process, which also sees exits and suspensions."""

    def __init__(self, trainer: Watched, number: int) -> None:
        self.number = number
        self._trainer = trainer

    @property
    def readable(self) -> bool:
        return self._trainer.cause is not None

    def fds(self) -> Sequence[int]:
        return (self.number,)

    def poll(self) -> tuple[TrainerStatus, Cause | None]:
        status = self._trainer.status
        is_stopped = self._trainer.is_stopped
        seen = TrainerStatus(
            status.phase, status.progress, status.step, is_stopped, status.stop_scope, *status.vitals
        )
        return seen, self._trainer.cause


class SimListener:
    """A session and its loop, in a separate process or in a thread of the trainer.

    Args:
        on_readable: Called when the trainer's end of the link becomes readable.
        open_server: Opens the group's server, given a callback for input.
    """

    def __init__(
        self,
        trainer: Watched,
        network: Network,
        path: Path,
        random: Random,
        numbers: Callable[[], int],
        *,
        threaded: bool,
        on_readable: Callable[[], None],
        open_server: Callable[[Callable[[], None]], RankServer] | None = None,
    ) -> None:
        clock = network.clock
        self.os_process = trainer.os_process if threaded else OsProcess(clock)
        self.pid = None if threaded else numbers()
        self.pidfd: int | None = None  # closing the link signals the exit
        self.is_over = False
        ours, self._theirs = Link(clock, numbers(), on_readable), Link(clock, numbers(), self.wake)
        ours.other, self._theirs.other = self._theirs, ours
        self.link = ours
        topic = listener_topic(random.randbytes(_NONCE_BYTES))
        self.session = Session(threaded=threaded, topic=topic)
        self._watch: Any = _ThreadWatch(trainer) if threaded else _ProcessWatch(trainer, numbers())
        self._network, self._path, self._clock = network, path, clock
        self._group_service = GroupService(
            lambda host: self._serve(open_server), trainer.status.group_decisions
        )
        self._transport: MemberEnd | None = None
        self._loop: ListenerLoop | None = None
        self._alarm: Alarm | None = None
        self._is_due = False
        boot_s = 0.0 if threaded else random.uniform(BOOT_FIRST_S, BOOT_LAST_S)
        clock.after(boot_s, self.os_process.do, self._boot)

    def close(self) -> None:
        """Stop the listener from the trainer's side."""
        self.link.send(StopListener())
        self.link.close()

    def describe_exit(self) -> str:
        return "its simulated end"

    def kill(self) -> None:
        """Simulate SIGKILL of a listener process."""
        self.os_process.die()
        self._end()
        self._group_service.close()

    def hang_up(self) -> None:
        """End a listener thread because its trainer has died."""
        self._end()
        self._group_service.close()

    def wake(self) -> None:
        """Schedule a loop iteration to check for input."""
        if not self._is_due:
            self._is_due = True
            self._clock.after(0.0, self.os_process.do, self._turn)

    def _serve(self, open_server: Callable[[Callable[[], None]], RankServer] | None) -> RankServer:
        assert open_server is not None, "a single-rank group has no server"
        return open_server(self.wake)

    def _boot(self) -> None:
        if self.is_over:
            return
        self._transport = MemberEnd(self._network, self._path, self.wake)
        self._transport.waiting = self._ready
        watch: TrainerWatch = self._watch
        link = self._theirs
        self._loop = ListenerLoop(
            self.session, self._transport, link, watch, self._group_service, self._clock, lambda seconds: None
        )
        self.wake()

    def _ready(self, timeout_s: float, fds: tuple[int, ...]) -> list[int]:
        readable = [self._theirs.fileno()] if self._theirs.readable else []
        if getattr(self._watch, "readable", False):
            readable += self._watch.fds()
        return [fd for fd in fds if fd in readable]

    def _turn(self) -> None:
        self._is_due = False
        loop = self._loop
        if loop is None or self.is_over:
            return
        loop.run_once()
        if loop.is_over():
            self._end()
            self._clock.after(EXIT_DELAY_S, self._group_service.close)
            return
        if self._theirs.readable:
            self.wake()
        self._clock.cancel(self._alarm)
        self._alarm = None
        due_at = loop.next_deadline()
        if due_at < inf:
            self._alarm = self._clock.at(due_at, self.wake)

    def _end(self) -> None:
        self.is_over = True
        self._clock.cancel(self._alarm)
        self._theirs.close()
        if self._transport is not None:
            self._transport.close()


class _Links(selectors.BaseSelector):
    """A selector over simulated links; it never waits."""

    def __init__(self, find: Callable[[int], Link | None]) -> None:
        self._find = find
        self._keys: dict[Any, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        self._keys[fileobj] = key = selectors.SelectorKey(fileobj, 0, events, data)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for number, key in self._keys.items():
            link = self._find(number) if isinstance(number, int) else None
            if link is not None and link.readable:
                ready.append((key, selectors.EVENT_READ))
        return ready

    def get_map(self) -> Any:
        return self._keys


class InlineExecutor:
    """An executor that runs jobs inline, so starting and stopping a listener takes no time."""

    def submit(self, job: Callable[[], None]) -> Future[None]:
        job()
        return Future()

    def close(self, timeout_s: float) -> None:
        """Do nothing, because no job is ever pending."""


class SimListenerSupervisor(ListenerSupervisor):
    """The real keeper, whose failure-handling thread is run by the clock."""

    def __init__(
        self,
        os_process: OsProcess,
        start_thread: Callable[[], Listener],
        start_process: Callable[[], Listener] | None,
        observer: FailureObserver,
    ) -> None:
        super().__init__(
            start_thread,
            start_process,
            observer,
            InlineExecutor(),
            os_process.clock,
            selector=_Links(self._link),
        )
        self._os_process = os_process
        self._alarm: Alarm | None = None
        self._is_due = False

    def start(self) -> None:
        self._wake()

    def await_settled(self, until: float) -> None:
        """From a task: wait until the first listener process is ready, as ``await_listener`` does."""
        task = Task.current
        assert task is not None
        while not self._startup_finished.is_set() and self._clock() < until:
            task.sleep(BOOT_FIRST_S)
        self._startup_finished.set()

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        for slot in self._slots:
            self._stop(slot)
        self.drop()

    def drop(self) -> None:
        """Close the descriptors without sending anything, because the process has died."""
        self._closing = True
        self._os_process.clock.cancel(self._alarm)
        self._wakeup.close()

    def listeners(self) -> list[SimListener]:
        """Return the current listeners."""
        return [listener for listener in self._listeners() if isinstance(listener, SimListener)]

    def _wake(self) -> None:
        if not self._is_due and not self._closing:
            self._is_due = True
            self._os_process.clock.after(0.0, self._os_process.do, self._run_turn)

    def _run_turn(self) -> None:
        self._is_due = False
        if self._closing:
            return
        self.run_once()
        self._fill_slots()  # as its loop does before it waits again
        if any(listener.link.readable for listener in self.listeners()):
            self._wake()  # descriptors stay readable until all data and the EOF are read
        self._os_process.clock.cancel(self._alarm)
        due_at = self.next_deadline()
        self._alarm = self._os_process.clock.at(due_at, self._wake) if due_at < inf else None

    def _link(self, number: int) -> Link | None:
        return next(
            (listener.link for listener in self.listeners() if listener.link.fileno() == number), None
        )


def numbering() -> Callable[[], int]:
    """Return a function that generates unique descriptors and PIDs."""
    numbers = count(1)
    return lambda: next(numbers)
