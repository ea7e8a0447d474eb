"""The lighthouse's event loop, which does all I/O and timekeeping for ``Core``.

``Core`` is the state machine that tracks members (replicas), heartbeat timeouts and quorums. The loop feeds
it events and executes the *effects* that it returns, such as sending a message. A *turn* is one iteration of
the loop. The loop is designed to report failures quickly and to avoid false timeouts:

- Queued messages are handled before timeouts are checked, so a member whose heartbeat is already in the inbox
  never times out.
- A message flood cannot starve timers, because each turn reads for at most half a heartbeat interval.
  Connections are read round-robin, so a flood from one client cannot starve the heartbeats of the others.
- If the loop itself stalls for more than a heartbeat interval (SIGSTOP, suspend, CPU starvation), the core is
  informed before it checks timeouts, so members are not blamed. A heartbeat timeout lasts at least three
  intervals, and the loop wakes at least twice per interval, so the loop detects every stall that could cause
  a timeout.
- Failure notifications take priority. The message that wakes the loop may be a failure report, so the loop
  handles and answers that message before reading more. After sending, the loop briefly yields the CPU to the
  recipients. Logging comes last.

No client can crash the loop. Invalid frames are dropped and counted. If a bug in the core raises an
exception, the loop logs and counts it, drops the event and continues. Exiting would affect all jobs, whereas
a dropped event at worst leaves one member's record wrong until it reconnects. Errors that clients cannot
cause, such as a broken transport, propagate.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from math import inf
from typing import Any

from procguard.containment import error_log
from procguard.containment.parts import LIGHTHOUSE_RECORDS
from procguard.errors import ProtocolError, StateError
from procguard.lighthouse.core import Core
from procguard.lighthouse.events import (
    BatchEnded,
    Event,
    Log,
    LoopStalled,
    MessageReceived,
    PersistEpoch,
    Publish,
    SendMessage,
    TopicSubscribed,
    TopicUnsubscribed,
    TurnEnded,
)
from procguard.lighthouse.peer_levels import PeerLevels
from procguard.transport.base import (
    ANY_HOLDER,
    AllowListReloaded,
    DescriptorsLow,
    Frame,
    GuestFrame,
    HandshakeFailed,
    Inbound,
    KeyRefused,
    LighthouseTransport,
    OneWayFrame,
    OperatorFrame,
    Subscribed,
    Unsubscribed,
)
from procguard.wire.codec import decode, encode, try_decode
from procguard.wire.legacy import is_legacy, reject_legacy
from procguard.wire.messages import Drain, Heartbeat, Hello, Kill, notice_topic
from procguard.wire.node_list_messages import NodeListRequest, Presence
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import SnapshotRequest

BATCH_COUNT_MAX = 250
"""The maximum number of frames to handle before notifications are published (about 1 ms of work)."""
NOISY_BATCH_COUNT_MAX = 50
"""Replaces ``BATCH_COUNT_MAX`` after an invalid frame, because invalid frames are slow to handle."""
MAX_WAIT_INTERVAL_FRACTION = 0.5
"""The longest wait for a message in one turn, as a fraction of the heartbeat interval."""
MAX_READ_INTERVAL_FRACTION = 0.5
BURST_HEARTBEATS_PER_S = 2_000
BURST_POLL_INTERVAL_S = 0.001
LOG_INTERVAL_S = 1.0
YIELD_S = 0.003
"""How long the loop idles after sending, to leave the CPU to the recipients."""
REFUSALS_KEPT_MAX = 100
DESCRIPTORS_LOW_MESSAGE = (
    "The lighthouse is using %d of %d file descriptors (three per trainer process). Trainers that cannot "
    "connect are marked as failed. Raise the hard limit (ulimit -Hn; LimitNOFILE= in systemd; --ulimit "
    "nofile= in Docker) and restart the lighthouse; training continues during the restart"
)
NO_PEER = b""
"""Placeholder for the sender of a frame that arrived on a one-way connection and cannot be answered."""

logger = logging.getLogger(__name__)


class Service:
    """Runs the event loop that connects a ``Core`` to a transport.

    Args:
        core: must use the same time base as ``clock``.
        transport: already bound. The caller closes it.
        persist_epoch: durably stores the epoch, the lighthouse's generation number. If it raises
            ``StateError``, the error is logged and the lighthouse continues.
        clock: returns monotonic seconds.
        pause: sleeps for the given number of seconds.
        alert: forwards an event, such as a replica failure, to the alert webhook. It must not block.
    """

    def __init__(
        self,
        core: Core,
        transport: LighthouseTransport,
        persist_epoch: Callable[[int], None],
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], None] = time.sleep,
        alert: Callable[[dict[str, object]], None] | None = None,
    ) -> None:
        self._alert = alert
        self._core = core
        core.contain_errors(LIGHTHOUSE_RECORDS)
        self._transport = transport
        self._persist_epoch = persist_epoch
        self._clock = clock
        self._pause = pause
        self._interval_s = core.settings.heartbeat_interval_s
        self._counters = core.counters
        self._turn_started_at = clock()
        self._burst = _BurstDetector(self._turn_started_at)
        self._invalid_frames = _RateLimitedLog()
        self._failed_handshakes = _RateLimitedLog()
        self._refused_keys = _RateLimitedLog()
        self._internal_errors = _RateLimitedLog()
        # Each message is encoded for its recipients' *level*, which tells what their releases can decode.
        self._levels = PeerLevels()
        self._refused: dict[str, None] = {}
        """The rejection messages that were already logged, oldest first."""
        self._log_lines: list[Log] = []
        self._saw_invalid = False
        self._has_sent = False
        self._effect_handlers: dict[type, Callable[[Any], None]] = {
            SendMessage: self._send,
            Publish: self._publish,
            PersistEpoch: self._persist,
            Log: self._log_lines.append,
        }

    def run(self, stop: Callable[[], bool]) -> None:
        """Run until ``stop()`` is true. Call ``transport.wake()`` to have it checked immediately."""
        while not stop():
            self.run_once()
        self._step(BatchEnded(), self._clock())  # flush the core's deferred work
        self._write_log()

    def run_once(self) -> None:
        deadline = self._core.next_deadline()
        wait_s = min(max(deadline - self._clock(), 0.0), MAX_WAIT_INTERVAL_FRACTION * self._interval_s)
        # In a burst of heartbeats, sleep and read them in batches instead of waking for each one.
        if self._burst.is_active:
            wait_s = min(wait_s, BURST_POLL_INTERVAL_S)
            self._pause(wait_s)
            self._transport.wait(0.0)  # poll again for frames that arrived during the pause
        else:
            self._transport.wait(wait_s)
        now = self._check_clock(wait_s)
        self._turn_started_at = now
        if not self._burst.is_active:
            if self._handle_first_frame(now, deadline):
                return
            now = self._check_clock()
        now = self._read_inbox(now)
        self._step(TurnEnded(), now)
        self._yield_cpu()
        self._write_log()

    def _check_clock(self, waited_s: float = 0.0) -> float:
        """Return the current time, after reporting any stall of this process to the core."""
        now = self._clock()
        gap_s = now - self._turn_started_at - waited_s
        if gap_s > self._interval_s:
            self._turn_started_at = now
            self._step(LoopStalled(gap_s), now)
        return now

    def _handle_first_frame(self, now: float, deadline: float) -> bool:
        """Handle the first frame of a turn, and send its effects immediately.

        Returns True if the rest of the turn can be skipped. This is the fast path for a routine heartbeat
        when no timer is due.
        """
        is_heartbeat = False
        batch = self._transport.drain(1)
        for inbound in batch:
            is_heartbeat = self._receive(inbound, now)
        self._burst.count(1 if is_heartbeat else 0, now)
        has_effects = self._has_sent or self._log_lines or self._core.has_pending_work
        if is_heartbeat and now < deadline and not has_effects:
            return True
        self._step(BatchEnded(), now)
        self._yield_cpu()
        return False

    def _read_inbox(self, now: float) -> float:
        """Drain the inbox for at most half a heartbeat interval, and return the time of the last read.

        The caller must check timeouts against that time, because heartbeats that arrived later are still
        unread.
        """
        read_until = now + MAX_READ_INTERVAL_FRACTION * self._interval_s
        while True:
            count_max = NOISY_BATCH_COUNT_MAX if self._saw_invalid else BATCH_COUNT_MAX
            self._saw_invalid = False
            batch = self._transport.drain(count_max)
            heartbeats = 0
            for inbound in batch:
                if self._receive(inbound, now):
                    heartbeats += 1
            self._burst.count(heartbeats, now)
            if len(batch) < count_max or now >= read_until:
                return now
            self._step(BatchEnded(), now)
            if not self._saw_invalid:  # in a flood of invalid frames, yielding would only grow the backlog
                self._yield_cpu()
            now = self._check_clock()

    def _yield_cpu(self) -> None:
        """Yield the CPU to the recipients of recent messages, unless there is more to read."""
        if self._has_sent:
            self._has_sent = False
            os.sched_yield()  # the transport's I/O thread may be waiting for this CPU
            self._transport.wait(YIELD_S)

    def _receive(self, inbound: Inbound, now: float) -> bool:
        """Handle one inbound event, and return whether it was a heartbeat."""
        if type(inbound) is Frame or type(inbound) is OperatorFrame:
            message = self._decoded(inbound.payload, now)
            if message is None or not self._negotiate(inbound, message, now):
                return False
            operator = inbound.operator if type(inbound) is OperatorFrame else ""
            # All users of a job share the job key, so only the message can name the sender.
            if operator == ANY_HOLDER and isinstance(message, (Kill, Drain)):
                operator = message.sender or operator
            self._step(MessageReceived(inbound.peer, message, operator), now)
            return type(message) is Heartbeat
        elif type(inbound) is OneWayFrame:
            message = self._decoded(inbound.payload, now)
            # Accept only heartbeats on a one-way connection, because other messages need an answer.
            if type(message) is Heartbeat:
                self._step(MessageReceived(NO_PEER, message), now)
                return True
        elif type(inbound) is GuestFrame:
            self._receive_from_guest(inbound, now)
        elif type(inbound) is Subscribed:
            self._step(TopicSubscribed(inbound.topic), now)
        elif type(inbound) is Unsubscribed:
            self._levels.unsubscribed(inbound.topic)
            self._step(TopicUnsubscribed(inbound.topic), now)
        elif type(inbound) is HandshakeFailed:
            self._counters["failed handshakes"] += 1
            self._failed_handshakes.write(now, f"Handshake failed: {inbound.text}")
        elif type(inbound) is DescriptorsLow:
            logger.error(DESCRIPTORS_LOW_MESSAGE, *inbound)
        elif type(inbound) is KeyRefused:
            self._counters[inbound.counter] += 1
            self._log_refusal(inbound.text, now)
        elif type(inbound) is AllowListReloaded:
            self._refused.clear()
            logger.warning("%s", inbound.text)
        return False

    def _receive_from_guest(self, frame: GuestFrame, now: float) -> None:
        """Handle a frame from a client without the job's key, which may only send read-only requests."""
        message = self._decoded(frame.payload, now)
        if type(message) is SnapshotRequest:
            self._levels.record(frame.peer, message)
            self._step(MessageReceived(frame.peer, message), now)
        elif type(message) is NodeListRequest and message.presence is Presence.VISITING:
            # Clear the two fields through which even a visiting launcher can change the node list.
            self._step(MessageReceived(frame.peer, message._replace(rank=None, directory="")), now)
        elif message is not None:
            self._counters["requests without the job key"] += 1

    def _negotiate(self, frame: Frame | OperatorFrame, message: Message, now: float) -> bool:
        """Record the sender's protocol version, and return False if that version is unsupported."""
        if type(message) is Hello and is_legacy(frame.payload):
            rejected = reject_legacy("replica", message)
            self._counters["version mismatches"] += 1
            self._log_refusal(rejected.text, now)
            self._send(SendMessage((frame.peer,), rejected))
            return False
        if type(message) is Hello or type(message) is SnapshotRequest:
            self._levels.record(frame.peer, message)
        return True

    def _decoded(self, frame: bytes, now: float) -> Message | None:
        message = try_decode(frame)
        if message is None:
            self._saw_invalid = True
            self._counters["invalid frames"] += 1
            # Only ``decode`` explains the error. It is slower, so use it only if the message will be logged.
            if not self._invalid_frames.suppresses(now):
                try:
                    decode(frame)
                except ProtocolError as error:
                    self._invalid_frames.write(now, f"Dropped an invalid frame: {error}")
        return message

    def _log_refusal(self, text: str, now: float) -> None:
        """Log a rejection only once, because the rejected client retries indefinitely."""
        if text in self._refused:
            return
        if len(self._refused) >= REFUSALS_KEPT_MAX:
            del self._refused[next(iter(self._refused))]
        self._refused[text] = None
        self._refused_keys.write(now, f"Refused: {text}")

    def _step(self, event: Event, now: float) -> None:
        try:
            for effect in self._core.step(event, now):
                self._effect_handlers[type(effect)](effect)
        except Exception as error:  # noqa: BLE001 - a bug, logged in full; see the module's docstring
            self._counters["errors of the lighthouse itself"] += 1
            text = f"Internal error: {type(event).__name__} failed and was dropped; please report this bug"
            self._internal_errors.write(now, text, logging.ERROR, error)
            error_log.record(error, "lighthouse", "the lighthouse has dropped a message")

    def _send(self, effect: SendMessage) -> None:
        self._has_sent = True
        frame = encode(effect.message, self._levels.for_peers(effect.peers))
        for peer in effect.peers:
            if not self._transport.send(peer, frame):
                self._counters["answers dropped (peer gone, or not reading)"] += 1

    def _publish(self, effect: Publish) -> None:
        self._has_sent = True
        frame = encode(effect.message, self._levels.for_job(effect.job_id))
        self._transport.publish(notice_topic(effect.job_id) + frame)

    def _persist(self, effect: PersistEpoch) -> None:
        try:
            self._persist_epoch(effect.epoch)
        except StateError as error:
            # A full disk must not stop training. The epoch still increases after a restart, because it is
            # also derived from the wall clock and from the epochs that members report.
            logger.error("Failed to save epoch %d: %s", effect.epoch, error)

    def _write_log(self) -> None:
        for effect in self._log_lines:
            fields = {"job_id": effect.job_id, "replica_id": effect.replica_id}
            logger.log(effect.level, "%s", effect.text, extra={"fields": fields})
            if effect.event is not None and self._alert is not None:
                with LIGHTHOUSE_RECORDS:
                    self._alert({**effect.event, "time": time.time()})
        self._log_lines.clear()


class _BurstDetector:
    """Detects heartbeat bursts, in which waking the loop for each heartbeat would be wasteful.

    Bursts occur because members send their heartbeats together when they receive the lighthouse's periodic
    broadcast.
    """

    def __init__(self, now: float) -> None:
        self.is_active = False
        self._last_at = now

    def count(self, heartbeats: int, now: float) -> None:
        self.is_active = heartbeats > BURST_HEARTBEATS_PER_S * (now - self._last_at)
        if heartbeats:
            self._last_at = now


class _RateLimitedLog:
    """Logs at most one message per second, so that clients cannot flood the log."""

    def __init__(self) -> None:
        self._next_at = -inf
        self._suppressed = 0

    def suppresses(self, now: float) -> bool:
        """Return whether the rate limit blocks a message now. If so, count the message as suppressed."""
        too_early = now < self._next_at
        if too_early:
            self._suppressed += 1
        return too_early

    def write(
        self, now: float, text: str, level: int = logging.WARNING, error: Exception | None = None
    ) -> None:
        if self.suppresses(now):
            return
        before = f" ({self._suppressed} similar messages suppressed)" if self._suppressed else ""
        logger.log(level, "%s%s", text, before, exc_info=error)
        self._next_at = now + LOG_INTERVAL_S
        self._suppressed = 0
