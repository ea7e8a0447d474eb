"""Keeps a trainer's listener running, and passes the listener's notifications to the Manager.

A *listener* sends the trainer's heartbeats to the lighthouse and receives failure notifications. It normally
runs as a separate process. Spawning one takes 30 to 300 ms, which can be long enough for the lighthouse to
evict the trainer. A fallback listener therefore runs in a thread whenever the listener process is not ready.

The trainer's *failure-handling thread* polls each listener's socket (its *link*). That thread also polls the
listener's pidfd, because a forked child can keep the link open after the listener exits. Starting or stopping
a listener can block, so that thread delegates both to a background executor.

An *incarnation* is one period of the replica's membership in the job, from joining until eviction or exit.
"""

from __future__ import annotations

import heapq
import logging
import selectors
import threading
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from math import inf
from typing import NamedTuple, Protocol

from procguard.client.membership.listener_hosts import Listener
from procguard.containment.essential import essential_threads
from procguard.system.promptness import request_short_time_slice
from procguard.system.threads import JobRunner, report_background_error
from procguard.system.wakeup import Wakeup
from procguard.wire.diagnosis_messages import Abort, Diagnose
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    FromTrainer,
    IncarnationEnded,
    InQuorum,
    Joined,
    Joining,
    LighthouseUnavailable,
    LinkMessage,
    LogLine,
    NewQuorumRequired,
    NotificationsUpToDate,
    PeerNotices,
    Ready,
)
from procguard.wire.messages import Cause, Incarnation, Notice, QuorumId, Regroup

_log = logging.getLogger(__name__)

RESPAWN_FIRST_S = 0.0
RESPAWN_BACKOFF_MIN_S = 1.0
RESPAWN_BACKOFF_MAX_S = 30.0
STABLE_S = 60.0
"""A listener that stays up for this long resets the restart backoff."""
CLOSE_TIMEOUT_S = 5.0
"""How long ``close`` waits for the failure-handling thread, which may be blocked in a user callback."""


class FailureObserver(Protocol):
    """Callbacks that run on the failure-handling thread. ``epoch`` is the lighthouse's restart counter."""

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None: ...

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None: ...

    def excluded(self, quorum_id: QuorumId) -> None:
        """Called when a newer quorum does not include this replica."""

    def on_quorum_invalidated(self, regroup: Regroup) -> None:
        """Called when the lighthouse invalidates the cached quorum, so that a new one must be requested."""


class ListenerSlot:
    """Holds the current listener of one kind (process or thread) and its restart backoff."""

    def __init__(self, description: str, start: Callable[[], Listener]) -> None:
        self.description = description
        self.start = start
        self.listener: Listener | None = None
        self.registered_fds: tuple[int, ...] = ()
        self.is_starting = False
        self.is_ready = False
        self.restart_at = -inf
        self.last_start_error = ""
        self._delay_s = RESPAWN_FIRST_S
        self._started_at = -inf

    def starting(self, now: float) -> None:
        self.is_starting = True
        self._started_at = now

    def back_off(self, now: float) -> None:
        """Schedule a restart: immediately the first time, then with exponential backoff."""
        if now - self._started_at > STABLE_S:
            self._delay_s = RESPAWN_FIRST_S
        self.restart_at = now + self._delay_s
        self._delay_s = min(max(RESPAWN_BACKOFF_MIN_S, 2 * self._delay_s), RESPAWN_BACKOFF_MAX_S)


class WatchedFd(NamedTuple):
    """The data attached to a file descriptor in the selector: a listener's link or its pidfd."""

    slot: ListenerSlot
    listener: Listener
    is_pidfd: bool


class _DelayedCall(NamedTuple):
    due_at: float
    order: int
    """Breaks ties in the heap, because functions cannot be compared."""
    call: Callable[[], None]


def _event_sort_key(ready: tuple[selectors.SelectorKey, int]) -> bool:
    """Sort pidfds after links, so that a listener's final messages are read before its exit is handled."""
    key, _ = ready
    return key.data is not None and key.data.is_pidfd


class ListenerSupervisor:
    """Starts, watches and restarts the listeners of one trainer.

    Args:
        start_thread: starts a listener in a thread.
        start_process: starts a listener process. If None, only the thread is used.
        worker: the executor that starts and stops listeners in the background.
    """

    def __init__(
        self,
        start_thread: Callable[[], Listener],
        start_process: Callable[[], Listener] | None,
        observer: FailureObserver,
        worker: JobRunner,
        clock: Callable[[], float] = time.monotonic,
        selector: selectors.BaseSelector | None = None,
    ) -> None:
        self._thread_slot = ListenerSlot("heartbeat thread", start_thread)
        self._process_slot = ListenerSlot("listener process", start_process) if start_process else None
        self._slots = [slot for slot in (self._thread_slot, self._process_slot) if slot]
        self._observer = observer
        self._worker = worker
        self._clock = clock
        self._lock = threading.Lock()
        self._first_message: Joining | Joined | None = None
        """The first message for each new listener. It identifies the trainer."""
        self._in_quorum: InQuorum | None = None
        self._incarnation_end: IncarnationEnded | None = None
        self._synced_at = -inf
        """Every notification that the lighthouse published before this time has been received."""
        self.is_lighthouse_unreachable = False
        self.diagnose: Callable[[Diagnose], None] = lambda request: None
        """Called on the failure-handling thread when the lighthouse requests diagnostics."""
        self.abort: Callable[[Abort], None] = lambda abort: None
        """Called on the failure-handling thread when the lighthouse tells this rank to abort its step."""
        self._closing = False
        self._startup_finished = threading.Event()
        """Set once the listener process is ready or known to be unavailable."""
        self._delayed: list[_DelayedCall] = []
        self._order = count()
        self._selector = selector or selectors.DefaultSelector()
        self._wakeup = Wakeup()
        self._selector.register(self._wakeup, selectors.EVENT_READ)
        self._thread = essential_threads.thread("procguard-failures", self._run)

    def start_listeners(self, joining: Joining) -> None:
        """Start the first listeners. Call this before joining, so that they start up in the meantime."""
        self._first_message = joining
        for slot in self._slots:
            slot.starting(self._clock())
            self._start(slot)

    def joined(self, joined: Joined) -> None:
        """Tell the listeners that the trainer has joined or rejoined, so that they send its heartbeats."""
        with self._lock:
            self._first_message = joined
            self._in_quorum = None
            self._incarnation_end = None
        self.send(joined)

    def start(self) -> None:
        """Start the failure-handling thread. Call this once the trainer has joined."""
        self._thread.start()

    def in_quorum(self, message: InQuorum, requested_at: float = -inf) -> None:
        """Tell the listeners which quorum the trainer is using. Repeated calls for one quorum do nothing.

        The trainer may reuse the quorum for a limited time (the *lease*), which starts at ``requested_at``.
        """
        with self._lock:
            if message == self._in_quorum:
                return
            self._in_quorum = message
            self._synced_at = max(self._synced_at, requested_at)
        self.send(message)

    def is_lease_valid(self) -> bool:
        """Return whether the last quorum may still be reused without asking the lighthouse.

        The lease is renewed each time the lighthouse confirms that this trainer has missed no notification.
        """
        last = self._in_quorum
        return last is not None and self._clock() < self._synced_at + last.quorum.lease_s

    def send(self, message: FromTrainer) -> None:
        """Send a message to all listeners. Thread-safe."""
        for listener in self._listeners():
            listener.link.send(message)

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        """Schedule a call on the failure-handling thread. Thread-safe."""
        with self._lock:
            heapq.heappush(self._delayed, _DelayedCall(self._clock() + delay_s, next(self._order), call))
        self._wake()

    def replace_listener(self) -> None:
        """Replace a listener process that is alive but unresponsive. Thread-safe."""
        self.call_later(0.0, self._replace)

    def await_listener(self, timeout_s: float) -> float:
        """Wait until the listener process is ready, and return the seconds waited.

        Once the first startup has succeeded, failed or timed out, this returns immediately.
        """
        began = self._clock()
        if self._process_slot is None or self._startup_finished.wait(timeout_s):
            return self._clock() - began
        self._startup_finished.set()
        _log.warning(
            "The listener process is not ready after %g s; sending heartbeats from a thread", timeout_s
        )
        return self._clock() - began

    @property
    def incarnation_end(self) -> IncarnationEnded | None:
        """A listener's report that the current incarnation has ended, for example by eviction, or None."""
        return self._incarnation_end

    @property
    def listening_pids(self) -> list[int]:
        return [listener.pid for listener in self._listeners() if listener.pid is not None]

    def close(self) -> None:
        self._closing = True
        self._startup_finished.set()
        self._wake()
        if self._thread.ident is None:
            self._finish()
        elif threading.current_thread() is not self._thread:
            self._thread.join(CLOSE_TIMEOUT_S)

    def _listeners(self) -> list[Listener]:
        return [listener for slot in self._slots if (listener := slot.listener) is not None]

    def _wake(self) -> None:
        self._wakeup.wake()

    # --- the failure-handling thread ---

    def _run(self) -> None:
        request_short_time_slice()
        while not self._closing:
            self.run_once()
        self._finish()

    def _finish(self) -> None:
        for slot in self._slots:
            self._stop(slot)
        self._worker.close(CLOSE_TIMEOUT_S)
        self._selector.close()
        self._wakeup.close()

    def run_once(self) -> None:
        self._fill_slots()
        ready = self._selector.select(self._timeout_s())
        for key, _ in sorted(ready, key=_event_sort_key):
            if key.data is None:
                self._wakeup.clear()
            elif key.data.slot.listener is key.data.listener:  # skip events of a stopped listener
                self._read(key.data)
        self._run_due()

    def _read(self, watched: WatchedFd) -> None:
        messages = None if watched.is_pidfd else watched.listener.link.receive()
        if messages is None:
            self._restart(watched.slot, partial(_log_exit, watched.slot.description))
            return
        for message in messages:
            self._receive(watched.slot, message)

    def _wanted_slots(self) -> list[ListenerSlot]:
        process_is_ready = self._process_slot is not None and self._process_slot.is_ready
        return [slot for slot in self._slots if slot is self._process_slot or not process_is_ready]

    def _fill_slots(self) -> None:
        """Watch new listeners, stop the thread if the process is ready, and restart missing listeners."""
        now = self._clock()
        wanted = self._wanted_slots()
        for slot in self._slots:
            if slot.listener is not None and not slot.registered_fds:
                self._watch(slot, slot.listener)
            if slot not in wanted:
                self._stop(slot)
            elif slot.listener is None and not slot.is_starting and slot.restart_at <= now:
                slot.starting(now)
                self._worker.submit(partial(self._start, slot))

    def _watch(self, slot: ListenerSlot, listener: Listener) -> None:
        slot.registered_fds = (listener.link.fileno(),) + (
            () if listener.pidfd is None else (listener.pidfd,)
        )
        for fd, is_pidfd in zip(slot.registered_fds, (False, True), strict=False):
            self._selector.register(fd, selectors.EVENT_READ, WatchedFd(slot, listener, is_pidfd))

    def _start(self, slot: ListenerSlot) -> None:
        """Start a listener and send it the trainer's identity. Never runs on the failure-handling thread."""
        try:
            listener = slot.start()
        except Exception as error:  # noqa: BLE001 - resource limits raise various exception types
            report_background_error(error)
            self._back_off(slot)
            slot.is_starting = False
            if str(error) != slot.last_start_error:  # do not repeat the warning on every retry
                slot.last_start_error = str(error)
                _log.warning("The %s could not be started, retrying: %s", slot.description, error)
        else:
            self._started(slot, listener)
        self._wake()

    def _started(self, slot: ListenerSlot, listener: Listener) -> None:
        slot.last_start_error = ""
        with self._lock:
            for message in (self._first_message, self._in_quorum):
                if message is not None:
                    listener.link.send(message)
            too_late = self._closing
            if not too_late:
                slot.listener = listener
            slot.is_starting = False
        if too_late:
            listener.close()

    def next_deadline(self) -> float:
        """Return the time of the next scheduled call or listener restart."""
        times = [
            slot.restart_at for slot in self._wanted_slots() if slot.listener is None and not slot.is_starting
        ]
        with self._lock:
            if self._delayed:
                times.append(self._delayed[0].due_at)
        return min(times, default=inf)

    def _timeout_s(self) -> float | None:
        when = self.next_deadline()
        return None if when == inf else max(0.0, when - self._clock())

    def _run_due(self) -> None:
        while True:
            with self._lock:
                if not self._delayed or self._delayed[0].due_at > self._clock():
                    return
                call = heapq.heappop(self._delayed).call
            call()

    def _receive(self, slot: ListenerSlot, message: LinkMessage) -> None:
        if isinstance(message, PeerNotices):
            self._observer.on_peers_failed(message.epoch, message.notices)
        elif isinstance(message, IncarnationEnded):
            self._incarnation_end = message
            self._observer.on_evicted(message.epoch, message.incarnation, message.cause)
        elif isinstance(message, ExcludedFromQuorum):
            self._observer.excluded(message.quorum_id)
        elif isinstance(message, NewQuorumRequired):
            self._observer.on_quorum_invalidated(message.regroup)
        elif isinstance(message, Abort):
            self.abort(message)
        elif isinstance(message, Diagnose):
            self.diagnose(message)
        elif isinstance(message, LighthouseUnavailable):
            self.is_lighthouse_unreachable = message.is_away
        elif isinstance(message, NotificationsUpToDate):
            self._synced_at = max(self._synced_at, message.at)
        elif isinstance(message, LogLine):
            _log.log(message.level, "%s", message.text)
        elif isinstance(message, Ready):
            slot.is_ready = True
            if slot is self._process_slot:
                self._startup_finished.set()

    def _stop(self, slot: ListenerSlot) -> None:
        listener = self._release(slot)
        if listener is not None:
            self._worker.submit(listener.close)

    def _restart(self, slot: ListenerSlot, end: Callable[[Listener], None]) -> None:
        listener = self._release(slot)
        assert listener is not None
        self._back_off(slot)
        self._fill_slots()  # start the replacement first, because heartbeats may have stopped
        self._worker.submit(partial(end, listener))

    def _back_off(self, slot: ListenerSlot) -> None:
        slot.back_off(self._clock())
        if slot is self._process_slot:
            self._startup_finished.set()

    def _replace(self) -> None:
        slot = self._process_slot
        if slot is not None and slot.listener is not None:
            pid = slot.listener.pid
            self._restart(slot, lambda listener: listener.close())
            _log.warning("The listener process (pid %s) sent no heartbeats; restarting it", pid)

    def _release(self, slot: ListenerSlot) -> Listener | None:
        with self._lock:
            listener = slot.listener
            slot.listener = None
            slot.is_ready = False
        watched, slot.registered_fds = slot.registered_fds, ()
        for fd in watched:
            self._selector.unregister(fd)
        return listener


def _log_exit(description: str, listener: Listener) -> None:
    listener.link.close()
    _log.warning("The %s exited (%s); restarting it", description, listener.describe_exit())
