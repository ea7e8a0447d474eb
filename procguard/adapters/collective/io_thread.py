"""The background thread that runs the collectives of the TCP ring process group.

A *quorum* is one set of ranks that train together. Each quorum has a queue of *tasks*: connection setup
first, then the collectives. The I/O thread owns all sockets, and lends the ring only to ``run_here``.

A task stays in the queue while it runs. Any thread may end a quorum (on abort, timeout, peer failure or
reconfiguration), which fails all queued tasks, even one that the I/O thread is about to finish. To settle
this race, only the thread that dequeues a task may write the result or complete the future. As a result:

- Each future is completed exactly once.
- An aborted collective never writes to the caller's buffers, unless it is ``InPlace``.
- Ending a quorum never waits for the network or for a copy.

The quorum's lock is not held while buffers are copied or a future's callbacks run.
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
from procguard.containment.error_log import record_failed_step
from procguard.errors import CollectiveError, without_frames
from procguard.system.wakeup import Wakeup

_log = logging.getLogger(__name__)


class RingQuorum(GroupQuorum):
    """The task queue of one quorum."""

    config: RingConfig

    def __init__(self, config: RingConfig, io: IoThread, timeout_s: float) -> None:
        super().__init__(config, timeout_s, on_end=io.interrupt)
        self._wake = io.wake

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
        self._ring_wakeup = Wakeup()
        """Interrupts a collective. It is separate, because ``run_here`` waits on another thread."""
        self._using_ring = threading.Lock()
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

    def interrupt(self) -> None:
        """Wake the I/O thread and any thread in a collective, so that they notice the end of a quorum."""
        self._ring_wakeup.wake()
        self.wake()

    def run_here(self, quorum: RingQuorum, task: Task, timeout_s: float) -> None:
        """Submit a task. If the ring is idle, run it on this thread, which spares two thread handoffs."""
        if not self._using_ring.acquire(blocking=False):
            return quorum.submit(task)
        try:
            if quorum.register(task) and self._ring and quorum is self._quorum and quorum.next_task() is task:
                self._reduce(quorum, task, task.payload, timeout_s)
        except CollectiveError as error:
            quorum.end(error)
        except BaseException:  # such as KeyboardInterrupt, which may leave half a frame in the socket
            quorum.end(CollectiveError("a collective was interrupted", quorum.config.quorum_id))
            raise
        finally:
            self._using_ring.release()
        if quorum.next_task() is not None:
            self.wake()

    def describe_wait(self) -> tuple[str, tuple[int, ...]]:
        """Describe what the thread is waiting for, and list the ranks. Thread-safe."""
        ring = self._ring
        return self._rendezvous.describe_wait() if ring is None else ring.describe_wait()

    def stop(self, timeout_s: float) -> None:
        """Stop the thread, which closes all sockets."""
        self._is_stopping = True
        self.interrupt()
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
                    record_failed_step(error)
                    # Fail the pending collectives, but keep the thread alive for the next quorum.
                    _log.exception("the I/O thread of a process group failed")
                    if quorum is not None:
                        quorum.end(CollectiveError(f"I/O thread: {error!r}", quorum.config.quorum_id))
        finally:
            self._close_ring()
            self._rendezvous.close()
            self._wakeup.close()
            self._ring_wakeup.close()

    def _run_once(self, quorum: RingQuorum | None) -> None:
        """Run the quorum's next collective, or else advance its connection setup."""
        if quorum is None:
            return self._rendezvous.poll()
        if quorum is not self._quorum:
            self._close_ring()
            self._quorum = quorum
            self._sequence = 0
            self._rendezvous.begin(quorum.config)
        task = quorum.next_task()
        # The task without a payload is the connection setup.
        if task is not None and task.payload is not None:
            with self._using_ring:
                if quorum.next_task() is task:  # ``run_here`` may have run it in the meantime
                    self._reduce(quorum, task, task.payload, quorum.timeout_s)
            return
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
            self._ring = Ring(quorum.config, links, self._ring_wakeup, lambda: quorum.error)
        if quorum.claim(quorum.connect_task):
            quorum.connect_task.future.set_result(None)
        return True

    def _reduce(self, quorum: RingQuorum, task: Task, payload: Collective, timeout_s: float) -> None:
        self._sequence += 1
        # A quorum with one rank has no ring, and its input is already the result.
        if self._ring is not None:
            self._ring.allreduce(payload, self._sequence, timeout_s)
        if not quorum.claim(task):
            return
        try:
            buffers = payload.deliver()
        except Exception as error:  # for example, an output array has become read-only
            record_failed_step(error)
            failure = CollectiveError(f"cannot write the result: {error}", quorum.config.quorum_id)
            task.future.set_exception(without_traceback(failure))
            without_frames(error)
            raise failure from error
        task.future.set_result(buffers)

    def _close_ring(self) -> None:
        self._rendezvous.end()
        with self._using_ring:
            if self._ring is not None:
                self._ring.close()
                self._ring = None
