"""The listener's side of a member's protocol with the lighthouse. Pure.

It sends heartbeats, forwards failure notifications, requests those that the PUB socket dropped, registers
with a restarted lighthouse, and reports the trainer's exit. It runs in the listener process, or in a thread
of the trainer while that process is unavailable.

As in the client's other pure cores, the ``receive`` methods handle messages and ``time_passed`` handles
timers. Both return the effects to perform, and ``next_deadline`` returns when ``time_passed`` is due.

It never rejoins: after an incarnation has ended, only the trainer can start a new one.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Any, NamedTuple

from msgspec import Struct

from procguard.wire.diagnosis_messages import Abort, Diagnose, Diagnosis, SavedState, Vitals
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    FromTrainer,
    IncarnationOver,
    InQuorum,
    Joined,
    Joining,
    LighthouseAway,
    LighthouseHeard,
    LinkMessage,
    LogLine,
    PeerNotices,
    Ready,
    RegroupPublished,
    Stop,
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
    QuorumClaim,
    Rejected,
    Rejoin,
    Resync,
    StopScope,
    Welcome,
    notice_topic,
)
from procguard.wire.protocol import KIND_OF, Message

RETRY_FIRST_S = 0.1
DEATH_REPORT_S = 10.0
"""How long the listener retries an unacknowledged exit report before it exits."""
SILENCE_FIRST_S = 2.0
"""Reconnect after this much silence from the lighthouse, which sends a beacon every 0.5 s."""
SILENCE_LAST_S = 10.0
BEACON_TIMEOUT_S = 1.0
"""Request a resync after this long without a beacon.

The reply shows that the request connection works, so it is kept although broadcasts are being lost.
"""
TOGETHER_INTERVAL_S_MAX = 0.25
"""Half the beacon interval.

Aligning longer heartbeat intervals with beacons would add too many heartbeats.
"""
RENEWALS_PER_LEASE = 8
"""How many times a standing quorum's lease is renewed within its duration."""
NOTICES_TIMEOUT_S = 10.0
"""Reopen both connections after this long without a broadcast, even if requests are answered."""
VITALS_INTERVAL_S = 3.0
VITALS_CHANGE, VITALS_CHANGE_US = 0.05, 500
"""A compute time is reported early if it has changed by more than both."""
EVER_SINCE = Incarnation(0, 0)
ASKED_TO_END = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
"""The signals with which operators, schedulers and terminals request an exit, which counts as a departure.

If SIGKILL follows, the earlier signal is not visible in the exit status, so the exit counts as a failure.
"""


class TrainerStatus(NamedTuple):
    """The trainer's status as the listener sees it at the time of a heartbeat."""

    phase: Phase = Phase.STARTING
    progress: int = 0
    step: int = 0
    stopped: bool = False
    stops: StopScope = StopScope.NONE
    compute_us: int = 0
    nonfinite_steps: int = 0
    saved: tuple[float | None, float | None, int | None, bool] | None = None


class ToLighthouse(Struct, frozen=True):
    message: Message
    one_way: bool = False
    """Send it on the notification connection, where no reply is possible."""


class Subscribe(Struct, frozen=True):
    """Subscribe to the lighthouse's broadcasts."""

    notice_port: int
    topics: tuple[bytes, ...]


class Reconnect(Struct, frozen=True):
    """Reopen a connection that has gone silent without an error."""


class ToTrainer(Struct, frozen=True):
    message: LinkMessage


Effect = ToLighthouse | Subscribe | Reconnect | ToTrainer


class SessionState(Enum):
    NEW = auto()
    GREETING = auto()
    """A Hello was sent and is not answered yet."""
    BEATING = auto()
    SILENT = auto()
    """The incarnation has ended. The trainer may rejoin."""
    REPORTING_DEATH = auto()
    DONE = auto()


class Session:
    """The protocol state of one listener.

    Args:
        threaded: it runs in a thread of the trainer, so the longer lease applies.
        topic: the topic to which only this listener subscribes.
        pass_notices: forward notifications about peers. False if proactive recovery is off. The session still
            subscribes, because the beacons distinguish a dead connection from an idle one.
    """

    def __init__(self, *, threaded: bool, topic: bytes, pass_notices: bool = True) -> None:
        self.state = SessionState.NEW
        self.is_left_behind = False
        """The others have continued without this replica, which made no progress and has not returned."""
        self._threaded = threaded
        self._topic = topic
        self._pass_notices = pass_notices
        self._hello: Hello | None = None
        """The trainer's Hello. The claim and the epoch are filled in when it is sent."""
        self._incarnation = EVER_SINCE
        self._quorum: QuorumClaim | None = None
        self._interval_s = 0.1
        self._epoch = 0
        self._seq = 0
        self._renew_at = inf
        self._beat_at = inf
        self._beaten_at = 0.0
        self._beats_one_way = False
        self._retry_at = inf
        self._retry_s = RETRY_FIRST_S
        self._retry_max_s = RETRY_FIRST_S
        self._received_at = 0.0
        self._published_at = 0.0
        self._resync_at = inf
        self._silence_s = SILENCE_FIRST_S
        self._report_until = inf
        self._uncaught = ""
        self._refusal = ""
        self._final: Obituary | Leave | None = None
        self._trainer = TrainerStatus()
        self._vitals: Vitals | None = None
        self._vitals_due_at = 0.0
        self._effects: list[Effect] = []
        self._reactions: dict[type, Callable[[Any, float], None]] = {
            Joining: self._joining,
            Joined: self._joined,
            InQuorum: self._in_quorum,
            UncaughtError: self._uncaught_error,
            Stop: self._stop,
            Welcome: self._welcome,
            HelloWanted: self._hello_wanted,
            Rejoin: self._rejoin,
            Rejected: self._rejected,
            Excluded: self._excluded,
            Ack: self._ack,
            Diagnose: self._forward,
            Abort: self._forward,
            Diagnosis: self._diagnosis,
        }

    def receive(self, message: Message, now: float) -> tuple[Effect, ...]:
        """Handle a message that the lighthouse sent directly to this listener."""
        return self._react(self._received, message, now)

    def receive_published(self, message: Message, now: float) -> tuple[Effect, ...]:
        """Handle a message that the lighthouse broadcast to all listeners of the job."""
        return self._react(self._published, message, now)

    def receive_from_trainer(self, message: FromTrainer, now: float) -> tuple[Effect, ...]:
        """Handle a message from the trainer."""
        return self._react(self._dispatch, message, now)

    def trainer_died(self, cause: Cause, step: int, now: float) -> tuple[Effect, ...]:
        """Handle the trainer's exit or ``exec`` at this step."""
        return self._react(self._died, cause, step, now)

    def time_passed(self, trainer: TrainerStatus, now: float) -> tuple[Effect, ...]:
        """Run the timers that are due. The heartbeat carries the trainer's status."""
        return self._react(self._time_passed, trainer, now)

    def next_deadline(self) -> float:
        """Return when ``time_passed`` is due. All times are monotonic seconds."""
        if self.state in (SessionState.NEW, SessionState.DONE):
            return inf
        silent_at = min(self._received_at + self._silence_s, self._published_at + NOTICES_TIMEOUT_S)
        renew_at = self._renew_at if self.state is SessionState.BEATING else inf
        return min(self._beat_at, self._retry_at, self._resync_at, renew_at, self._report_until, silent_at)

    def _react(self, method: Callable[..., None], *arguments: object) -> tuple[Effect, ...]:
        """Run an event handler and return its effects. Does nothing once the session is done."""
        if self.state is not SessionState.DONE:
            method(*arguments)
        effects = tuple(self._effects)
        self._effects.clear()
        return effects

    def _received(self, message: Message, now: float) -> None:
        self._lighthouse_spoke(now)
        if isinstance(message, NoticeBatch):
            self._resynced(message)
        elif not isinstance(message, Diagnosis):  # only the trainer sends one
            self._dispatch(message, now)

    def _dispatch(self, message: Message | FromTrainer, now: float) -> None:
        """Call the handler for a message's type, and ignore types without one."""
        react = self._reactions.get(type(message))
        if react is not None:
            react(message, now)

    # --- time ---------------------------------------------------------------------------------------

    def _time_passed(self, trainer: TrainerStatus, now: float) -> None:
        self._trainer = trainer
        if self.state is SessionState.NEW:
            return
        if now >= self._report_until:
            self.state = SessionState.DONE
            return
        if now >= min(self._received_at + self._silence_s, self._published_at + NOTICES_TIMEOUT_S):
            self._reconnect(now)
        if now >= min(self._resync_at, self._renew_at):
            self._request_resync(now)
        if now >= self._retry_at:
            self._retry(now)
        if now >= self._beat_at:
            self._beat(now)

    def _beat(self, now: float) -> None:
        hello = self._hello
        assert hello is not None
        seen = self._trainer
        self._beaten_at = now
        self._beat_at = max(self._beat_at + self._interval_s, now + self._interval_s / 2)
        beat = Heartbeat(
            hello.token,
            self._incarnation,
            self._threaded,
            seen.stopped,
            seen.phase,
            seen.progress,
            seen.step,
            seen.stops,
        )
        self._effects.append(ToLighthouse(beat, self._beats_one_way))
        # Alternate between the connections, so that a lost packet on one does not stop all heartbeats. Only
        # the request connection can carry a reply.
        self._beats_one_way = not self._beats_one_way
        if seen.compute_us or seen.nonfinite_steps or self._vitals is not None:
            saved = SavedState(*seen.saved) if seen.saved else None
            self._send_vitals(Vitals(hello.token, seen.compute_us, seen.nonfinite_steps, saved), now)

    def _send_vitals(self, vitals: Vitals, now: float) -> None:
        last = self._vitals
        if last is not None and now < self._vitals_due_at and vitals.nonfinite_steps == last.nonfinite_steps:
            change_us = abs(vitals.compute_us - last.compute_us)
            if change_us <= max(VITALS_CHANGE_US, VITALS_CHANGE * last.compute_us):
                return
        self._vitals, self._vitals_due_at = vitals, now + VITALS_INTERVAL_S
        self._effects.append(ToLighthouse(vitals))

    def _retry(self, now: float) -> None:
        if self._final is not None:
            self._effects.append(ToLighthouse(self._final))
        else:
            self._send_hello()
        self._retry_at = now + self._retry_s
        self._retry_s = min(2 * self._retry_s, self._retry_max_s)

    def _request_resync(self, now: float) -> None:
        """Request missed notifications.

        The reply confirms that none remain, and renews the quorum's lease.
        """
        self._resync_at = max(self._resync_at, now + BEACON_TIMEOUT_S)
        if self.state is SessionState.BEATING and self._hello is not None:
            self._plan_renewal(now)
            asked_at = now if self._standing_lease_s else 0.0
            self._effects.append(ToLighthouse(Resync(self._hello.token, self._epoch, self._seq, asked_at)))

    def _plan_renewal(self, now: float) -> None:
        lease_s = self._standing_lease_s
        self._renew_at = now + lease_s / RENEWALS_PER_LEASE if lease_s else inf

    def _reconnect(self, now: float) -> None:
        silent_s = self._silence_s
        self._effects.append(Reconnect())
        if now >= self._received_at + silent_s:
            text = f"No response from the lighthouse for {silent_s:g} s, reconnecting; {self._meanwhile()}"
            self._effects.append(ToTrainer(LighthouseAway(is_away=True)))
        else:
            silent_s = NOTICES_TIMEOUT_S
            text = (
                f"No broadcast from the lighthouse for {silent_s:g} s although it responds to requests; "
                "reconnecting"
            )
        is_first = self._silence_s == SILENCE_FIRST_S
        self._log(logging.WARNING if is_first else logging.INFO, text)
        self._received_at = self._published_at = now
        self._resync_at = now + BEACON_TIMEOUT_S
        self._silence_s = min(2 * self._silence_s, SILENCE_LAST_S)
        if self.state is SessionState.BEATING or self.state is SessionState.GREETING:
            self._greet(now)

    def _meanwhile(self) -> str:
        """Describe what happens to training while the lighthouse is unreachable."""
        if self._standing_lease_s:
            return f"training continues without it for up to {self._standing_lease_s:g} s"
        return "quorum requests wait until it is reachable"

    @property
    def _standing_lease_s(self) -> float:
        """The lease of the trainer's last quorum, or 0 if the trainer cannot reuse that quorum."""
        return self._quorum.lease_s if self._quorum is not None and self._pass_notices else 0.0

    def _lighthouse_spoke(self, now: float) -> None:
        if self._silence_s > SILENCE_FIRST_S:
            self._log(logging.INFO, "The lighthouse is reachable again")
            self._effects.append(ToTrainer(LighthouseAway(is_away=False)))
            self._silence_s = SILENCE_FIRST_S
        self._received_at = now

    # --- messages of the trainer --------------------------------------------------------------------

    def _joining(self, joining: Joining, now: float) -> None:
        """Record the trainer's identity early: it may crash as soon as the lighthouse has its Hello."""
        if self.state is SessionState.NEW:
            self._hello = joining.hello

    def _joined(self, joined: Joined, now: float) -> None:
        """Start sending heartbeats for an incarnation."""
        if self.state is SessionState.REPORTING_DEATH:
            return
        assert joined.hello.claim is not None
        self.is_left_behind = False
        self._incarnation, self._quorum = joined.hello.claim
        self._hello = joined.hello._replace(topic=self._topic)
        self._interval_s = joined.settings.heartbeat_interval_s
        self._retry_max_s = max(RETRY_FIRST_S, joined.settings.heartbeat_timeout_s / 4)
        if self.state is SessionState.NEW:
            self._epoch, self._seq = joined.hello.epoch, joined.seq
            topics = (notice_topic(joined.hello.job_id), self._topic)
            self._effects.append(Subscribe(joined.notice_port, topics))
            self._received_at = self._published_at = now
            self._resync_at = now + BEACON_TIMEOUT_S
        self._raise_epoch(joined.hello.epoch)
        self._beat_at = now
        self._greet(now)

    def _in_quorum(self, message: InQuorum, now: float) -> None:
        self._quorum, self.is_left_behind = message.quorum, False
        self._plan_renewal(now)
        self._raise_epoch(message.epoch)

    def _uncaught_error(self, error: UncaughtError, now: float) -> None:
        self._uncaught = error.text
        if error.exit_code is not None and self.state is not SessionState.REPORTING_DEATH:
            self._died(Cause(CauseKind.PROCESS_EXIT, error.exit_code), self._trainer.step, now)
            self._report_until = inf  # the trainer would replace a listener that exits before it

    def _stop(self, stop: Stop, now: float) -> None:
        self.state = SessionState.DONE

    def _died(self, cause: Cause, step: int, now: float) -> None:
        """Report the exit until acknowledged: a message sent just before the listener exits is lost."""
        hello = self._hello
        if hello is None or self.state is SessionState.REPORTING_DEATH:
            self.state = SessionState.DONE if hello is None else self.state
            self._report_until = min(self._report_until, now + DEATH_REPORT_S)
            return
        if self.state is SessionState.NEW:  # the silence timers have not started yet
            self._received_at = self._published_at = now
        if cause.exit_code == 0 and cause.kind is CauseKind.PROCESS_EXIT:
            self._final = Leave(hello.token, self._incarnation, step)
            if self._incarnation == EVER_SINCE:  # a Leave needs the incarnation, which is unknown
                self._final = Obituary(hello.job_id, hello.token, hello.process, Cause(CauseKind.LEFT))
        else:
            # after an exception, it is still a failure
            if cause.signal in ASKED_TO_END and not self._uncaught:
                cause = Cause(CauseKind.LEFT, signal=cause.signal)
            cause = cause._replace(text=cause.text or self._uncaught)
            self._final = Obituary(hello.job_id, hello.token, hello.process, cause, step)
        self.state = SessionState.REPORTING_DEATH
        self._beat_at = inf
        self._retry_s = RETRY_FIRST_S
        self._report_until = now + DEATH_REPORT_S
        self._retry(now)

    # --- messages of the lighthouse -----------------------------------------------------------------

    def _greet(self, now: float) -> None:
        """Send Hello with the claim until it is answered. Heartbeats continue meanwhile."""
        self.state = SessionState.GREETING
        self._retry_s = RETRY_FIRST_S
        self._retry(now)

    def _send_hello(self) -> None:
        assert self._hello is not None
        claim = Claim(self._incarnation, self._quorum)
        self._effects.append(ToLighthouse(self._hello._replace(claim=claim, epoch=self._epoch)))

    def _welcome(self, welcome: Welcome, now: float) -> None:
        if welcome.incarnation != self._incarnation or welcome.epoch < self._epoch:
            return
        if self.state is SessionState.GREETING:
            self.state = SessionState.BEATING
            self._retry_at = inf
            self._effects.append(ToTrainer(Ready()))
            self._check_for_gap(welcome.epoch, welcome.seq)

    def _hello_wanted(self, wanted: HelloWanted, now: float) -> None:
        """Register with a restarted lighthouse. The Hello raises its epoch if that is behind."""
        if self.state is SessionState.BEATING:
            self._log(logging.INFO, f"The lighthouse restarted (epoch {wanted.epoch}); registering again")
            self._greet(now)
        elif self.state is SessionState.REPORTING_DEATH and self._final is not None:
            self._send_hello()  # it must know the member to accept the report
            self._effects.append(ToLighthouse(self._final))

    def _rejoin(self, rejoin: Rejoin, now: float) -> None:
        if rejoin.incarnation == self._incarnation:
            self._over(rejoin.cause)

    def _over(self, cause: Cause) -> None:
        """Stop the heartbeats and notify the trainer, unless it has left by itself as the only rank."""
        if self.state in (SessionState.SILENT, SessionState.REPORTING_DEATH):
            return
        self.state, self.is_left_behind = SessionState.SILENT, cause.kind is CauseKind.STALLED
        self._beat_at = self._retry_at = inf
        is_alone = self._hello is None or self._hello.group_world_size == 1
        if cause.kind is not CauseKind.LEFT or cause.signal is not None or not is_alone:
            self._effects.append(ToTrainer(IncarnationOver(self._epoch, self._incarnation, cause)))

    def _rejected(self, rejected: Rejected, now: float) -> None:
        if rejected.text != self._refusal:
            self._refusal = rejected.text
            self._log(logging.WARNING, f"The lighthouse rejected this listener: {rejected.text}")

    def _excluded(self, excluded: Excluded, now: float) -> None:
        self.is_left_behind = True
        self._effects.append(ToTrainer(ExcludedFromQuorum(excluded.quorum_id)))

    def _forward(self, message: Diagnose | Abort, now: float) -> None:
        self._effects.append(ToTrainer(message))

    def _diagnosis(self, diagnosis: Diagnosis, now: float) -> None:
        self._effects.append(ToLighthouse(diagnosis))

    def _ack(self, ack: Ack, now: float) -> None:
        if self._final is not None and ack.kind == KIND_OF[type(self._final)]:
            self.state = SessionState.DONE if self._report_until < inf else SessionState.SILENT
            self._final, self._retry_at = None, inf

    # --- notices ------------------------------------------------------------------------------------

    def _published(self, message: Message, now: float) -> None:
        self._lighthouse_spoke(now)
        self._published_at = now
        self._resync_at = now + BEACON_TIMEOUT_S
        if not isinstance(message, Beacon | NoticeBatch):
            return
        if message.epoch < self._epoch:
            if (
                self.state is SessionState.BEATING
            ):  # it knows this member from the trainer, whose epoch is outdated
                self._greet(now)
            return
        self._raise_epoch(message.epoch)
        if isinstance(message, NoticeBatch):
            if message.seq == self._seq + 1:
                self._seq = message.seq
            self._pass_on(message)
        else:
            self._beat_with_all(now)
        self._check_for_gap(message.epoch, message.seq)

    def _beat_with_all(self, now: float) -> None:
        """Align the heartbeat with the beacon, so that all members' heartbeats wake the lighthouse only once.

        This never delays a heartbeat, or repeats one that was just sent.
        """
        is_new = now - self._beaten_at >= self._interval_s / 10
        if self._beat_at < inf and is_new and self._interval_s <= TOGETHER_INTERVAL_S_MAX:
            self._beat_at = now

    def _resynced(self, batch: NoticeBatch) -> None:
        if batch.epoch >= self._epoch:
            self._raise_epoch(batch.epoch)
            self._seq = max(self._seq, batch.seq)
            self._pass_on(batch)
            if batch.asked_at:
                self._effects.append(ToTrainer(LighthouseHeard(batch.asked_at)))

    def _raise_epoch(self, epoch: int) -> None:
        """Adopt a later epoch, in which sequence numbers restart."""
        if epoch > self._epoch:
            self._epoch, self._seq = epoch, 0

    def _check_for_gap(self, epoch: int, seq: int) -> None:
        """Request missed notifications, if any. If the request is lost, the next beacon repeats it."""
        self._raise_epoch(epoch)
        if epoch == self._epoch and seq > self._seq and self._hello is not None:
            self._effects.append(ToLighthouse(Resync(self._hello.token, self._epoch, self._seq)))

    def _pass_on(self, batch: NoticeBatch) -> None:
        """Forward notifications about peers. Duplicates are harmless, because the fence detects them.

        A notification about this replica ends its current incarnation, or is ignored if it names another one.
        """
        if self._hello is None:
            return
        own = self._hello.replica_id
        peers = tuple([notice for notice in batch.notices if notice.replica_id != own])
        if peers and self._pass_notices:
            self._effects.append(ToTrainer(PeerNotices(batch.epoch, peers)))
        if batch.regroup is not None and self._pass_notices:
            self._effects.append(ToTrainer(RegroupPublished(batch.regroup)))
        for notice in batch.notices:
            if (notice.replica_id, notice.incarnation) == (own, self._incarnation):
                self._over(notice.cause)

    def _log(self, level: int, text: str) -> None:
        self._effects.append(ToTrainer(LogLine(level, text)))
