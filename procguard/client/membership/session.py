"""The protocol between a listener and the lighthouse, as a state machine without I/O.

A *listener* is a process (or, as a fallback, a thread) that monitors one trainer. It sends the trainer's
heartbeats, forwards failure notifications to the trainer, and reports the trainer's exit. ``ListenerLoop``
performs the effects that the handlers return, and calls ``time_passed`` at ``next_deadline()``.

The listener has two connections: one for requests and replies, and a pub/sub connection for notifications.
The lighthouse also publishes a keepalive, the *beacon*, every 0.5 s. Published messages can be dropped, so
the listener fetches missed ones with a *resync* request.

A ``Hello`` message registers the listener with the lighthouse. An *incarnation* is the ID that a replica gets
each time it joins the job. Only the trainer can request a new incarnation. The *epoch* is the lighthouse's
generation number, which increases when the lighthouse restarts.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Iterator
from enum import Enum, auto
from math import inf
from typing import Concatenate, NamedTuple, ParamSpec

from msgspec import Struct

from procguard.wire.diagnosis_messages import Abort, Diagnose, Diagnosis, SavedState, Vitals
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
    StopListener,
    UncaughtError,
)
from procguard.wire.messages import (
    Ack,
    Beacon,
    Cause,
    CauseKind,
    Claim,
    Excluded,
    Heartbeat,
    Hello,
    HelloWanted,
    Incarnation,
    Leave,
    NoticeBatch,
    Obituary,
    Phase,
    Rejected,
    Rejoin,
    Resync,
    StopScope,
    Welcome,
    notice_topic,
)
from procguard.wire.protocol import KIND_OF, Message

RETRY_DELAY_MIN_S = 0.1
EXIT_REPORT_TIMEOUT_S = 10.0
"""How long the listener retries an unacknowledged exit report before it exits."""
SILENCE_TIMEOUT_S = 2.0
"""How long to wait for any message before reconnecting. The timeout doubles after each reconnect."""
SILENCE_TIMEOUT_MAX_S = 10.0
BEACON_TIMEOUT_S = 1.0
"""How long to wait for a beacon before sending a resync, which also checks that the lighthouse is alive."""
ALIGNED_INTERVAL_S_MAX = 0.25
"""If the heartbeat interval is at most this long, each beacon also triggers a heartbeat.

All listeners receive a beacon at the same time, so their heartbeats arrive together and wake the lighthouse
only once. If the interval is longer, the extra heartbeats would add too much traffic.
"""
RENEWALS_PER_LEASE = 8
"""How many times the listener renews the quorum lease within one lease period.

While the lease is valid, the trainer may reuse its quorum without contacting the lighthouse.
"""
BROADCAST_TIMEOUT_S = 10.0
"""Reconnect if no broadcast arrives for this long, even if the lighthouse still answers requests."""
VITALS_INTERVAL_S = 3.0
COMPUTE_CHANGE_RATIO = 0.05
COMPUTE_CHANGE_US = 500
"""A change in compute time that exceeds both thresholds is reported with the next heartbeat."""
UNKNOWN_INCARNATION = Incarnation(0, 0)
TERMINATION_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
"""A trainer that is killed by one of these signals is reported as having left, rather than as failed.

The exit still counts as a failure if the trainer had an uncaught exception. SIGTERM followed by SIGKILL also
counts as a failure, because the exit status shows only SIGKILL.
"""


class TrainerStatus(NamedTuple):
    """What the listener reads from its trainer for each heartbeat."""

    phase: Phase = Phase.STARTING
    progress: int = 0
    step: int = 0
    is_suspended: bool = False
    stop_scope: StopScope = StopScope.NONE
    """Whether the trainer has requested a graceful stop of its replica or of the whole job."""
    compute_us: int = 0
    nonfinite_steps: int = 0
    saved: tuple[float | None, float | None, int | None, bool, float | None] | None = None
    """``(snapshot_age_s, checkpoint_age_s, checkpoint_step, is_failing, mirror_age_s)``"""


class ToLighthouse(Struct, frozen=True):
    message: Message
    one_way: bool = False
    """If true, the message is sent over the pub/sub connection and gets no reply."""


class Subscribe(Struct, frozen=True):
    notice_port: int
    topics: tuple[bytes, ...]


class Reconnect(Struct, frozen=True):
    """Reopen a connection that has gone silent without an error."""


class ToTrainer(Struct, frozen=True):
    message: LinkMessage


Effect = ToLighthouse | Subscribe | Reconnect | ToTrainer
Effects = Iterator[Effect]
P = ParamSpec("P")


class SessionState(Enum):
    NEW = auto()
    REGISTERING = auto()
    ACTIVE = auto()
    INACTIVE = auto()
    """The incarnation has ended. The trainer may rejoin."""
    REPORTING_EXIT = auto()
    DONE = auto()


class RetryTimer:
    """Exponential backoff for the retries of a request."""

    def __init__(self, max_s: float) -> None:
        self.due_at = inf
        self.max_s = max_s
        self._delay_s = RETRY_DELAY_MIN_S

    def reset_delay(self) -> None:
        self._delay_s = RETRY_DELAY_MIN_S

    def schedule(self, now: float) -> None:
        self.due_at = now + self._delay_s
        self._delay_s = min(2 * self._delay_s, self.max_s)


class HeartbeatSender:
    """Schedules and builds the heartbeats, and the health metrics (``Vitals``) sent with some of them."""

    def __init__(self, threaded: bool) -> None:
        self.due_at = inf
        self.interval_s = 0.1
        self._threaded = threaded
        self._sent_at = 0.0
        self._one_way = False
        self._vitals: Vitals | None = None
        self._vitals_due_at = 0.0

    def send(self, token: bytes, incarnation: Incarnation, trainer: TrainerStatus, now: float) -> Effects:
        """Send a heartbeat. ``token`` is the random ID of the trainer process."""
        self._sent_at = now
        # Keep a fixed rhythm, but send no burst of heartbeats after a delay.
        self.due_at = max(self.due_at + self.interval_s, now + self.interval_s / 2)
        status = trainer.is_suspended, trainer.phase, trainer.progress, trainer.step, trainer.stop_scope
        yield ToLighthouse(Heartbeat(token, incarnation, self._threaded, *status), self._one_way)
        # Alternate between the two connections, so that packet loss on one cannot stall all heartbeats.
        self._one_way = not self._one_way
        if trainer.compute_us or trainer.nonfinite_steps or trainer.saved or self._vitals is not None:
            saved = SavedState(*trainer.saved) if trainer.saved else None
            vitals = Vitals(token, trainer.compute_us, trainer.nonfinite_steps, saved)
            if now >= self._vitals_due_at or self._has_changed(vitals):
                self._vitals = vitals
                self._vitals_due_at = now + VITALS_INTERVAL_S
                yield ToLighthouse(vitals)

    def repeat_vitals(self) -> None:
        """Send the vitals with the next heartbeat. A new lighthouse needs them to decide on an eviction."""
        self._vitals_due_at = 0.0

    def align_with_beacon(self, now: float) -> None:
        """Make the next heartbeat due immediately. Called when a beacon arrives.

        All listeners receive a beacon at the same time, so their heartbeats arrive in one burst and wake the
        lighthouse only once. This method does nothing if a heartbeat was just sent, or if the heartbeat
        interval exceeds ``ALIGNED_INTERVAL_S_MAX``.
        """
        was_just_sent = now - self._sent_at < self.interval_s / 10
        if self.due_at < inf and not was_just_sent and self.interval_s <= ALIGNED_INTERVAL_S_MAX:
            self.due_at = now

    def _has_changed(self, vitals: Vitals) -> bool:
        last = self._vitals
        if last is None or vitals.nonfinite_steps != last.nonfinite_steps:
            return True
        change_us = abs(vitals.compute_us - last.compute_us)
        return change_us > max(COMPUTE_CHANGE_US, COMPUTE_CHANGE_RATIO * last.compute_us)


class ConnectionMonitor:
    """Reconnects to a silent lighthouse with backoff, and reports the outage to the trainer."""

    def __init__(self) -> None:
        self._received_at = 0.0
        self._published_at = 0.0
        self._timeout_s = SILENCE_TIMEOUT_S
        self._step: int | None = None
        self._committed_at = -inf

    def on_step(self, step: int, now: float) -> None:
        if self._step is not None and step > self._step:
            self._committed_at = now
        self._step = step

    @property
    def reconnect_at(self) -> float:
        return min(self._received_at + self._timeout_s, self._published_at + BROADCAST_TIMEOUT_S)

    def start(self, now: float) -> None:
        self._received_at = now
        self._published_at = now

    def on_message(self, now: float, *, is_broadcast: bool) -> Effects:
        # Only a reconnect raises the timeout, so this message ends an outage.
        if self._timeout_s > SILENCE_TIMEOUT_S:
            yield _log(logging.INFO, "The lighthouse is reachable again")
            yield ToTrainer(LighthouseUnavailable(is_away=False))
        self._received_at = now
        self._timeout_s = SILENCE_TIMEOUT_S
        if is_broadcast:
            self._published_at = now

    def reconnect(self, lease_s: float, now: float) -> Effects:
        """Reconnect and log the outage. ``lease_s`` is used only in the log message."""
        yield Reconnect()
        if now >= self._received_at + self._timeout_s:
            yield ToTrainer(LighthouseUnavailable(is_away=True))
            text = f"No response from the lighthouse for {self._timeout_s:g} s, reconnecting; "
            text += self._describe_training(lease_s, now)
        else:
            text = (
                f"No broadcast from the lighthouse for {BROADCAST_TIMEOUT_S:g} s although it responds to "
                "requests; reconnecting"
            )
        yield _log(logging.WARNING if self._timeout_s == SILENCE_TIMEOUT_S else logging.INFO, text)
        self.start(now)
        self._timeout_s = min(2 * self._timeout_s, SILENCE_TIMEOUT_MAX_S)

    def _describe_training(self, lease_s: float, now: float) -> str:
        if not lease_s:
            return "quorum requests wait until it is reachable"
        # A step from the start of the silence may have committed before the outage, which may have taken a
        # replica with it.
        if now - self._committed_at <= self._timeout_s / 2:
            return f"training continues without it for up to {lease_s:g} s"
        return (
            f"training has not advanced past step {self._step}. It waits for a lighthouse if a "
            f"replica was lost too, or once the outage has lasted {lease_s:g} s"
        )


class NoticeTracker:
    """Tracks the sequence number of the lighthouse's notifications, and requests the missed ones."""

    def __init__(self) -> None:
        self.epoch = 0
        self.seq = 0
        self.resync_at = inf
        self.renew_at = inf

    def raise_epoch(self, epoch: int) -> None:
        """Switch to ``epoch`` if it is newer. Sequence numbers restart in each epoch."""
        if epoch > self.epoch:
            self.epoch = epoch
            self.seq = 0

    def check_for_gap(self, hello: Hello | None, epoch: int, seq: int) -> Effects:
        """Send a resync if ``seq`` shows that notifications were missed. Every beacon repeats this check."""
        self.raise_epoch(epoch)
        if epoch == self.epoch and seq > self.seq and hello is not None:
            yield ToLighthouse(Resync(hello.token, self.epoch, self.seq))

    def resync(self, hello: Hello | None, lease_s: float, now: float) -> Effects:
        """Request missed notifications and renew the quorum lease.

        Pass ``hello=None`` while the listener is not registered, which postpones the request.
        """
        self.resync_at = max(self.resync_at, now + BEACON_TIMEOUT_S)
        if hello is not None:
            self.schedule_renewal(lease_s, now)
            yield ToLighthouse(Resync(hello.token, self.epoch, self.seq, now if lease_s else 0.0))

    def expect_beacon(self, now: float) -> None:
        self.resync_at = now + BEACON_TIMEOUT_S

    def schedule_renewal(self, lease_s: float, now: float) -> None:
        self.renew_at = now + lease_s / RENEWALS_PER_LEASE if lease_s else inf


def _event_handler(
    handle: Callable[Concatenate[Session, P], Effects],
) -> Callable[Concatenate[Session, P], tuple[Effect, ...]]:
    """Make an event handler return its effects as a tuple, and do nothing once the session is done."""

    def run(session: Session, /, *args: P.args, **kwargs: P.kwargs) -> tuple[Effect, ...]:
        return () if session.state is SessionState.DONE else tuple(handle(session, *args, **kwargs))

    return run


class Session:
    """The protocol state of one listener.

    Args:
        threaded: whether the listener is a thread of the trainer. If so, the lighthouse tolerates longer gaps
            between heartbeats.
        topic: a pub/sub topic that is unique to this listener.
        forward_notices: whether to notify the trainer of peer failures. Even if False, the listener
            subscribes to broadcasts, because it needs the beacons to detect a dead connection.
    """

    def __init__(self, *, threaded: bool, topic: bytes, forward_notices: bool = True) -> None:
        self.state = SessionState.NEW
        self.is_left_behind = False
        """True if this replica stalled and its peers continued without it. Reset when it rejoins.

        ``ListenerLoop`` reports it to the local supervisor, which may restart a trainer that stays hung.
        """
        self._topic = topic
        self._should_forward_notices = forward_notices
        self._hello: Hello | None = None
        self._claim = Claim(UNKNOWN_INCARNATION, None)
        """The trainer's incarnation and quorum.

        Each Hello includes them, in case the lighthouse restarted.
        """
        self._heartbeats = HeartbeatSender(threaded)
        self._connection = ConnectionMonitor()
        self._notices = NoticeTracker()
        self._retry = RetryTimer(RETRY_DELAY_MIN_S)
        self._exit_report: Obituary | Leave | None = None
        self._exit_report_deadline = inf
        self._step = 0
        self._uncaught = ""
        self._rejection = ""

    @_event_handler
    def receive(self, message: Message, now: float) -> Effects:
        """Handle a message that the lighthouse sent directly to this listener."""
        yield from self._connection.on_message(now, is_broadcast=False)
        notices = self._notices
        report = self._exit_report
        match message:
            case NoticeBatch() if message.epoch >= notices.epoch:  # the reply to a resync
                notices.raise_epoch(message.epoch)
                notices.seq = max(notices.seq, message.seq)
                yield from self._forward_notices(message)
                # The echo of the request's time renews the trainer's quorum lease.
                if message.asked_at:
                    yield ToTrainer(NotificationsUpToDate(message.asked_at))
            case Welcome() if message.incarnation == self._claim.incarnation:
                if self.state is SessionState.REGISTERING and message.epoch >= notices.epoch:
                    self.state = SessionState.ACTIVE
                    self._retry.due_at = inf
                    self._heartbeats.repeat_vitals()
                    yield ToTrainer(Ready())
                    yield from notices.check_for_gap(self._hello, message.epoch, message.seq)
            case HelloWanted() if self.state is SessionState.ACTIVE:
                text = f"The lighthouse restarted (epoch {message.epoch}); registering again"
                yield _log(logging.INFO, text)
                yield self._register(now)
            case HelloWanted() if self.state is SessionState.REPORTING_EXIT and report is not None:
                # Register first, because a restarted lighthouse does not accept a ``Leave`` from an unknown
                # member.
                yield ToLighthouse(self._hello_with_claim())
                yield ToLighthouse(report)
            case Rejoin() if message.incarnation == self._claim.incarnation:
                yield from self._end_incarnation(message.cause)
            case Rejected() if message.text != self._rejection:
                self._rejection = message.text
                yield _log(logging.WARNING, f"The lighthouse rejected this listener: {message.text}")
            case Excluded():
                self.is_left_behind = True
                yield ToTrainer(ExcludedFromQuorum(message.quorum_id))
            case Ack() if report is not None and message.kind == KIND_OF[type(report)]:
                # Without a deadline, the crash was reported before the trainer's exit. See ``UncaughtError``
                # below.
                self.state = SessionState.DONE if self._exit_report_deadline < inf else SessionState.INACTIVE
                self._exit_report = None
                self._retry.due_at = inf
            case Diagnose() | Abort():
                yield ToTrainer(message)

    @_event_handler
    def receive_published(self, message: Message, now: float) -> Effects:
        """Handle a message that the lighthouse broadcast to all listeners of the job."""
        yield from self._connection.on_message(now, is_broadcast=True)
        notices = self._notices
        notices.expect_beacon(now)
        if not isinstance(message, Beacon | NoticeBatch):
            return
        if message.epoch < notices.epoch:
            # A lighthouse that has lost its saved epoch may restart with a lower one. Send a ``Hello``, which
            # makes the lighthouse advance its epoch past this listener's epoch.
            if self.state is SessionState.ACTIVE:
                yield self._register(now)
            return
        notices.raise_epoch(message.epoch)
        if isinstance(message, NoticeBatch):
            # After a gap, forward the batch but keep the old number, so that the resync fetches the missed
            # ones.
            if message.seq == notices.seq + 1:
                notices.seq = message.seq
            yield from self._forward_notices(message)
        else:
            self._heartbeats.align_with_beacon(now)
        yield from notices.check_for_gap(self._hello, message.epoch, message.seq)

    @_event_handler
    def receive_from_trainer(self, message: FromTrainer, now: float) -> Effects:
        match message:
            case Joining() if self.state is SessionState.NEW:
                # Store the trainer's identity now, so that a crash during the join can be reported.
                self._hello = message.hello
            case Joined() if self.state is not SessionState.REPORTING_EXIT:
                yield from self._start_incarnation(message, now)
            case InQuorum():
                self._claim = self._claim._replace(quorum=message.quorum)
                self.is_left_behind = False
                self._notices.schedule_renewal(self._quorum_lease_s, now)
                self._notices.raise_epoch(message.epoch)
            case UncaughtError():
                self._uncaught = message.text
                if message.exit_code is not None and self.state is not SessionState.REPORTING_EXIT:
                    cause = Cause(CauseKind.PROCESS_EXIT, message.exit_code)
                    yield from self.trainer_died(cause, self._step, now)
                    # A listener normally exits after it has reported a crash. Here the trainer is still
                    # shutting down and would respawn the listener, so keep running.
                    self._exit_report_deadline = inf
            case Diagnosis():
                yield ToLighthouse(message)
            case StopListener():
                self.state = SessionState.DONE

    @_event_handler
    def trainer_died(self, cause: Cause, step: int, now: float) -> Effects:
        """Report that the trainer has exited or called ``exec``.

        The listener keeps retrying until the report is acknowledged, because exiting right after the send
        could lose the message.
        """
        if self._hello is None:
            self.state = SessionState.DONE
        elif self.state is SessionState.REPORTING_EXIT:
            self._exit_report_deadline = min(self._exit_report_deadline, now + EXIT_REPORT_TIMEOUT_S)
        else:
            if self.state is SessionState.NEW:
                self._connection.start(now)
            self._exit_report = _exit_report(self._hello, self._claim, cause, step, self._uncaught)
            self.state = SessionState.REPORTING_EXIT
            self._exit_report_deadline = now + EXIT_REPORT_TIMEOUT_S
            self._heartbeats.due_at = inf
            self._retry.reset_delay()
            yield self._send_request(now)

    @_event_handler
    def time_passed(self, trainer: TrainerStatus, now: float) -> Effects:
        self._step = trainer.step
        self._connection.on_step(trainer.step, now)
        if self.state is SessionState.NEW or self._hello is None:
            return
        if now >= self._exit_report_deadline:
            self.state = SessionState.DONE
            return
        if now >= self._connection.reconnect_at:
            yield from self._connection.reconnect(self._quorum_lease_s, now)
            self._notices.expect_beacon(now)
            if self.state in (SessionState.ACTIVE, SessionState.REGISTERING):
                yield self._register(now)
        if now >= min(self._notices.resync_at, self._notices.renew_at):
            hello = self._hello if self.state is SessionState.ACTIVE else None
            yield from self._notices.resync(hello, self._quorum_lease_s, now)
        if now >= self._retry.due_at:
            yield self._send_request(now)
        if now >= self._heartbeats.due_at:
            yield from self._heartbeats.send(self._hello.token, self._claim.incarnation, trainer, now)

    def next_deadline(self) -> float:
        if self.state in (SessionState.NEW, SessionState.DONE):
            return inf
        renew_at = self._notices.renew_at if self.state is SessionState.ACTIVE else inf
        send_at = min(self._heartbeats.due_at, self._retry.due_at, self._notices.resync_at, renew_at)
        return min(send_at, self._connection.reconnect_at, self._exit_report_deadline)

    @property
    def _quorum_lease_s(self) -> float:
        """The lease of the trainer's last quorum, or 0 if the trainer cannot reuse that quorum."""
        return (
            self._claim.quorum.lease_s
            if self._claim.quorum is not None and self._should_forward_notices
            else 0.0
        )

    def _start_incarnation(self, joined: Joined, now: float) -> Effects:
        assert joined.hello.claim is not None
        self.is_left_behind = False
        self._claim = joined.hello.claim
        self._hello = joined.hello._replace(topic=self._topic)
        self._heartbeats.due_at = now
        self._heartbeats.interval_s = joined.settings.heartbeat_interval_s
        self._retry.max_s = max(RETRY_DELAY_MIN_S, joined.settings.heartbeat_timeout_s / 4)
        if self.state is SessionState.NEW:
            self._notices.epoch = joined.hello.epoch
            self._notices.seq = joined.seq
            self._notices.expect_beacon(now)
            self._connection.start(now)
            yield Subscribe(joined.notice_port, (notice_topic(joined.hello.job_id), self._topic))
        self._notices.raise_epoch(joined.hello.epoch)
        yield self._register(now)

    def _end_incarnation(self, cause: Cause) -> Effects:
        """Stop sending heartbeats, and notify the trainer that its incarnation has ended.

        A single-rank trainer that left voluntarily already knows this, so it is not notified. In a multi-rank
        replica, another rank may have left, so the trainer is always notified.
        """
        if self.state in (SessionState.INACTIVE, SessionState.REPORTING_EXIT):
            return
        self.state = SessionState.INACTIVE
        self.is_left_behind = cause.kind is CauseKind.STALLED
        self._heartbeats.due_at = inf
        self._retry.due_at = inf
        is_only_rank = self._hello is None or self._hello.group_world_size == 1
        if cause.kind is not CauseKind.LEFT or cause.signal is not None or not is_only_rank:
            yield ToTrainer(IncarnationEnded(self._notices.epoch, self._claim.incarnation, cause))

    def _register(self, now: float) -> Effect:
        self.state = SessionState.REGISTERING
        self._retry.reset_delay()
        return self._send_request(now)

    def _send_request(self, now: float) -> Effect:
        self._retry.schedule(now)
        return ToLighthouse(self._exit_report or self._hello_with_claim())

    def _hello_with_claim(self) -> Hello:
        assert self._hello is not None
        return self._hello._replace(claim=self._claim, epoch=self._notices.epoch)

    def _forward_notices(self, batch: NoticeBatch) -> Effects:
        """Forward notifications about peers to the trainer, which deduplicates them.

        If a notification says that this replica's current incarnation has ended, stop its heartbeats.
        """
        if self._hello is None:
            return
        own = self._hello.replica_id
        peers = tuple([notice for notice in batch.notices if notice.replica_id != own])
        if peers and self._should_forward_notices:
            yield ToTrainer(PeerNotices(batch.epoch, peers))
        if batch.regroup is not None and self._should_forward_notices:
            yield ToTrainer(NewQuorumRequired(batch.regroup))
        for notice in batch.notices:
            if (notice.replica_id, notice.incarnation) == (own, self._claim.incarnation):
                yield from self._end_incarnation(notice.cause)


def _exit_report(hello: Hello, claim: Claim, cause: Cause, step: int, uncaught: str) -> Obituary | Leave:
    if cause.exit_code == 0 and cause.kind is CauseKind.PROCESS_EXIT:
        if claim.incarnation == UNKNOWN_INCARNATION:  # cannot send Leave without an incarnation
            return Obituary(hello.job_id, hello.token, hello.process, Cause(CauseKind.LEFT))
        return Leave(hello.token, claim.incarnation, step)
    if cause.signal in TERMINATION_SIGNALS and not uncaught:  # a signal after an exception is still a failure
        cause = Cause(CauseKind.LEFT, signal=cause.signal)
    cause = cause._replace(text=cause.text or uncaught)
    return Obituary(hello.job_id, hello.token, hello.process, cause, step)


def _log(level: int, text: str) -> Effect:
    return ToTrainer(LogLine(level, text))
