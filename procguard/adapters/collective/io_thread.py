"""The background thread that runs the collectives of the TCP ring process group.

A *quorum* is one set of ranks that train together. Each quorum has a queue of *tasks*: connection setup
first, then the collectives. The I/O thread owns all sockets, and callers only wait on futures.

A task stays in the queue while it runs. Any thread may end a quorum (on abort, timeout, peer failure or
reconfiguration), which fails all queued tasks, even one that the I/O thread is about to finish. To settle
this race, only the thread that dequeues a task may write the result or complete the future. As a result:

- Each future is completed exactly once.
- An aborted collective never writes to the caller's buffers.
- Ending a quorum never waits for the network or for a copy.

No lock is held while buffers are copied or a future's callbacks run.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable

from procguard.adapters.collective.fenced_group import GroupQuorum, Task, without_traceback
from procguard.adapters.collective.links import RingConfig
from procguard.adapters.collective.rendezvous import Rendezvous
from procguard.adapters.collective.ring import Collective, Ring
from procguard.errors import CollectiveError, without_frames
from procguard.system.wakeup import Wakeup

_log = logging.getLogger(__name__)


class RingQuorum(GroupQuorum):
    """The task queue of one quorum."""

    config: RingConfig

    def __init__(self, config: RingConfig, wake: Callable[[], None], timeout_s: float) -> None:
        super().__init__(config, timeout_s, on_end=wake)
        self._wake = wake

    def submit(self, task: Task) -> None:
        """Queue a collective. Its future fails immediately if the quorum has ended."""
        if self.register(task):
            self._wake()

    def next_task(self) -> Task | None:
        with self._lock:
            return next(iter(self._tasks), None)


class IoThread:
    """Connects the ring for the current quorum, then runs that quorum's collectives in order."""

    def __init__(self, listener: socket.socket, current_quorum: Callable[[], RingQuorum | None]) -> None:
        self._current_quorum = current_quorum
        self._wakeup = Wakeup()
        self._rendezvous = Rendezvous(listener, self._wakeup)
        self._quorum: RingQuorum | None = None  # may lag behind ``current_quorum()``
        self._ring: Ring | None = None
        self._sequence = 0
        self._is_stopping = False
        name = f"procguard-ring-{listener.getsockname()[1]}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """Wake the thread so that it notices a new task or a quorum change. Thread-safe."""
        self._wakeup.wake()

    def describe_wait(self) -> tuple[str, tuple[int, ...]]:
        """Describe what the thread is waiting for, and list the ranks. Thread-safe."""
        ring = self._ring
        return self._rendezvous.describe_wait() if ring is None else ring.describe_wait()

    def stop(self, timeout_s: float) -> None:
        """Stop the thread, which closes all sockets."""
        self._is_stopping = True
        self.wake()
        if self._thread is not threading.current_thread():  # a future's callback may call stop()
            self._thread.join(timeout_s)

    def _run(self) -> None:
        try:
            while not self._is_stopping:
                quorum = self._current_quorum()
                try:
                    self._run_once(quorum)
                except CollectiveError as error:
                    assert quorum is not None
                    quorum.end(error)
                except Exception as error:  # noqa: BLE001 (reported to the waiting callers)
                    # Fail the pending collectives, but keep the thread alive for the next quorum.
                    _log.exception("the I/O thread of a process group failed")
                    if quorum is not None:
                        quorum.end(CollectiveError(f"I/O thread: {error!r}", quorum.config.quorum_id))
        finally:
            self._close_ring()
            self._rendezvous.close()
            self._wakeup.close()

    def _run_once(self, quorum: RingQuorum | None) -> None:
        if quorum is None:
            return self._rendezvous.poll()
        if quorum is not self._quorum:
            self._close_ring()
            self._quorum, self._sequence = quorum, 0
            self._rendezvous.begin(quorum.config)
        task = quorum.next_task()
        if task is not None and task.payload is not None:
            return self._reduce(quorum, task, task.payload)
        if task is not None and self._try_form_ring(quorum):
            return
        if quorum.error is not None:
            self._close_ring()
        self._rendezvous.poll()

    def _try_form_ring(self, quorum: RingQuorum) -> bool:
        if quorum.config.world_size > 1:
            links = self._rendezvous.links()
            if links is None:
                return False
            self._ring = Ring(quorum.config, links, self._wakeup, lambda: quorum.error)
        if quorum.claim(quorum.connect_task):
            quorum.connect_task.future.set_result(None)
        return True

    def _reduce(self, quorum: RingQuorum, task: Task, payload: Collective) -> None:
        self._sequence += 1
        if self._ring is not None:
            self._ring.allreduce(payload, self._sequence, quorum.timeout_s)
        if not quorum.claim(task):
            return
        try:
            buffers = payload.deliver()
        except Exception as error:  # for example, an output array has become read-only
            failure = CollectiveError(f"cannot write the result: {error}", quorum.config.quorum_id)
            task.future.set_exception(without_traceback(failure))
            without_frames(error)
            raise failure from error
        task.future.set_result(buffers)

    def _close_ring(self) -> None:
        self._rendezvous.end()
        if self._ring is not None:
            self._ring.close()
            self._ring = None
