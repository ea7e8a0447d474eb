"""Performs the I/O of a ``NodeSession``, the rendezvous state machine, on a background thread.

The thread has its own connection to the lighthouse server. It therefore detects the cancellation of a
rendezvous round immediately, even while the main thread is busy.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from procguard.client.membership.session import Reconnect, ToLighthouse
from procguard.client.rendezvous.session import NodeSession
from procguard.containment.essential import essential_threads
from procguard.errors import ProtocolError
from procguard.system.wakeup import Wakeup
from procguard.transport.base import MemberTransport
from procguard.wire import codec
from procguard.wire.messages import Cause, Incarnation, Notice, QuorumId, Regroup
from procguard.wire.rendezvous_messages import RoundAssignment

_log = logging.getLogger(__name__)

RECEIVE_MAX = 1_000
WAIT_MAX_S = 3600.0
CLOSE_TIMEOUT_S = 3.0


class SessionThread:
    """Runs one session on a background thread.

    Attributes:
        changed: a condition variable that is notified whenever the session changes. Hold its lock to access
            the session, but do not block while holding it.
        cancel_reason: why the current round was canceled. Readable without the lock.
    """

    def __init__(self, session: NodeSession, transport: MemberTransport) -> None:
        self.session = session
        self.changed = threading.Condition()
        self.cancel_reason = ""
        self.callbacks: list[Callable[[], None]] = []
        """Called when a round is canceled."""
        self._last_canceled_round: RoundAssignment | None = None
        self._is_closed = False
        self._transport = transport
        self._wakeup = Wakeup()
        self._thread = essential_threads.thread("procguard-rendezvous", self._run)
        self._thread.start()

    def wake(self) -> None:
        self._wakeup.wake()

    def close(self) -> None:
        self._is_closed = True
        self._wakeup.wake()
        if threading.current_thread() is not self._thread:
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while not self._is_closed:
            wait_s = self.session.next_deadline() - time.monotonic()
            if self._transport.wait(max(0.0, min(wait_s, WAIT_MAX_S)), (self._wakeup.fileno(),)):
                self._wakeup.clear()
            frames = self._transport.receive(RECEIVE_MAX)
            with self.changed:
                effects = self._handle_frames(frames, time.monotonic())
                self.cancel_reason = self.session.cancel_reason
                # The reason stays set until the next round, but the callbacks must run only once per round.
                is_newly_canceled = (
                    bool(self.cancel_reason) and self.session.round is not self._last_canceled_round
                )
                if is_newly_canceled:
                    self._last_canceled_round = self.session.round
                self.changed.notify_all()
            for effect in effects:
                if isinstance(effect, ToLighthouse):
                    self._transport.send(codec.encode(effect.message))
                else:
                    self._transport.reconnect()
            if is_newly_canceled:
                for callback in self.callbacks:
                    callback()
        self._transport.close()
        self._wakeup.close()

    def _handle_frames(self, frames: list[bytes], now: float) -> tuple[ToLighthouse | Reconnect, ...]:
        for frame in frames:
            try:
                self.session.receive(codec.decode(frame), now)
            except ProtocolError as error:
                _log.warning("A frame from the lighthouse was dropped: %s", error)
        return self.session.time_passed(now)


class EvictionObserver:
    """A ``FailureObserver`` that reports only this node's eviction.

    Failures of other nodes are ignored, because the session receives them directly from the lighthouse.
    """

    def __init__(self, call: Callable[[Incarnation, Cause], None]) -> None:
        self._call = call

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        self._call(incarnation, cause)

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None: ...

    def excluded(self, quorum_id: QuorumId) -> None: ...

    def on_quorum_invalidated(self, regroup: Regroup) -> None: ...
