"""The listener's part of a member's conversation with the lighthouse. Pure.

It sends heartbeats, passes failure notices on, asks for those that PUB has lost, says Hello again to a
lighthouse that has restarted, and reports the trainer's death. It runs in the listener process, or in a
thread of the trainer while there is no such process.

It has the shape of every pure core of the client: ``receive`` and its like take in a message,
``next_deadline`` says when ``time_passed`` is due, and each returns what is to be done.

It never asks to join: an incarnation that is over stays over until the trainer itself has joined anew.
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
"""How long the obituary is repeated before the listener gives up: no lighthouse is there to hear it."""
SILENCE_FIRST_S = 2.0
"""Without a word from the lighthouse, which sends a beacon every 0.5 s, for so long: connect afresh."""
SILENCE_LAST_S = 10.0
BEACON_TIMEOUT_S = 1.0
"""Without a beacon for so long: ask for what may have been missed. The answer tells that the connection on
which we talk is well, and then it is not given up because the other one loses what is published."""
TOGETHER_INTERVAL_S_MAX = 0.25
"""Half of that between two beacons: who beats more rarely would beat more often than it should."""
RENEWALS_PER_LEASE = 8
"""So often the standing lease is renewed while it lasts."""
NOTICES_TIMEOUT_S = 10.0
"""... but when nothing that is published comes for so long, both are made anew all the same."""
VITALS_INTERVAL_S = 3.0
VITALS_CHANGE, VITALS_CHANGE_US = 0.05, 500
"""A compute time is reported early if it has changed by more than both."""
EVER_SINCE = Incarnation(0, 0)
ASKED_TO_END = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP})
"""How operators, schedulers, Ctrl-C and the end of a terminal ask a program to end. Where SIGKILL follows,
because somebody lost patience, nobody can see that it was asked before: that stays a failure."""


class TrainerStatus(NamedTuple):
    """What is seen of the trainer from outside, at the time of a beat."""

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
    """On the connection on which notices come."""


class Subscribe(Struct, frozen=True):
    """To what the lighthouse publishes."""

    notice_port: int
    topics: tuple[bytes, ...]


class Reconnect(Struct, frozen=True):
    """The connection seems dead though nothing has said so."""


class ToTrainer(Struct, frozen=True):
    message: LinkMessage


Effect = ToLighthouse | Subscribe | Reconnect | ToTrainer


class SessionState(Enum):
    NEW = auto()
    GREETING = auto()
    """Hello is said, and not answered yet."""
    BEATING = auto()
    SILENT = auto()
    """The incarnation is over; the trainer may join again."""
    REPORTING_DEATH = auto()
    DONE = auto()


class Session:
    """One listener's conversation.

    Args:
        threaded: it runs in a thread of the trainer, so the longer lease applies.
        topic: the topic that only this listener subscribes.
        pass_notices: False: do not pass on notices of peers (proactive recovery is off). They are subscribed
            all the same, because the beacon among them tells a dead connection from a quiet one.
    """

    def __init__(self, *, threaded: bool, topic: bytes, pass_notices: bool = True) -> None:
        self.state = SessionState.NEW
        self.is_left_behind = False
        """The others have continued without this replica, which made no progress and has not returned."""
        self._threaded = threaded
        self._topic = topic
        self._pass_notices = pass_notices
        self._hello: Hello | None = None
        """As the trainer gave it; claim and epoch are filled in when it is sent."""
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
        """Take in a message of the lighthouse on the listener's own connection."""
        return self._react(self._received, message, now)

    def receive_published(self, message: Message, now: float) -> tuple[Effect, ...]:
        """Take in a message that the lighthouse publishes to all listeners of the job."""
        return self._react(self._published, message, now)

    def receive_from_trainer(self, message: FromTrainer, now: float) -> tuple[Effect, ...]:
        """Take in a message of the trainer."""
        return self._react(self._dispatch, message, now)

    def trainer_died(self, cause: Cause, step: int, now: float) -> tuple[Effect, ...]:
        """The trainer's process has ended, or has become another program, at this step."""
        return self._react(self._died, cause, step, now)

    def time_passed(self, trainer: TrainerStatus, now: float) -> tuple[Effect, ...]:
        """Do what is due. The heartbeat carries the trainer's status."""
        return self._react(self._time_passed, trainer, now)

    def next_deadline(self) -> float:
        """When ``time_passed`` is due; ``now`` is monotonic seconds everywhere."""
        if self.state in (SessionState.NEW, SessionState.DONE):
            return inf
        silent_at = min(self._received_at + self._silence_s, self._published_at + NOTICES_TIMEOUT_S)
        renew_at = self._renew_at if self.state is SessionState.BEATING else inf
        return min(self._beat_at, self._retry_at, self._resync_at, renew_at, self._report_until, silent_at)

    def _react(self, method: Callable[..., None], *arguments: object) -> tuple[Effect, ...]:
        """What one event leads to: nothing once the session is done."""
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
        """Messages that are none of a listener's business are ignored."""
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
        # Each way in turn, so that a lost packet in one of them does not silence us; an answer can only
        # come by the first.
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
        """Ask for what may have been missed. The answer shows that there is nothing more, and renews the
        standing lease."""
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
        """What becomes of the training without a lighthouse."""
        if self._standing_lease_s:
            return f"training continues without it for up to {self._standing_lease_s:g} s"
        return "quorum requests wait until it is reachable"

    @property
    def _standing_lease_s(self) -> float:
        """That of the trainer's last quorum; 0 if it does not go on in that without asking."""
        return self._quorum.lease_s if self._quorum is not None and self._pass_notices else 0.0

    def _lighthouse_spoke(self, now: float) -> None:
        if self._silence_s > SILENCE_FIRST_S:
            self._log(logging.INFO, "The lighthouse is reachable again")
            self._effects.append(ToTrainer(LighthouseAway(is_away=False)))
            self._silence_s = SILENCE_FIRST_S
        self._received_at = now

    # --- messages of the trainer --------------------------------------------------------------------

    def _joining(self, joining: Joining, now: float) -> None:
        """Know whose death to report: the trainer may die as soon as the lighthouse has its Hello."""
        if self.state is SessionState.NEW:
            self._hello = joining.hello

    def _joined(self, joined: Joined, now: float) -> None:
        """Beat for a (new) incarnation."""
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
        """Report the death until that is acknowledged: a message sent just before an exit is lost."""
        hello = self._hello
        if hello is None or self.state is SessionState.REPORTING_DEATH:
            self.state = SessionState.DONE if hello is None else self.state
            self._report_until = min(self._report_until, now + DEATH_REPORT_S)
            return
        if self.state is SessionState.NEW:  # it has not listened yet, so it cannot have missed anything
            self._received_at = self._published_at = now
        if cause.exit_code == 0 and cause.kind is CauseKind.PROCESS_EXIT:
            self._final = Leave(hello.token, self._incarnation, step)
            if self._incarnation == EVER_SINCE:  # not heard of yet, and a Leave must name it
                self._final = Obituary(hello.job_id, hello.token, hello.process, Cause(CauseKind.LEFT))
        else:
            if cause.signal in ASKED_TO_END and not self._uncaught:  # else it had failed before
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
        """Say Hello with the claim until it is answered. Beats go on meanwhile."""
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
        """A lighthouse that does not know us: it restarted. Our Hello raises its epoch if it is behind."""
        if self.state is SessionState.BEATING:
            self._log(logging.INFO, f"The lighthouse restarted (epoch {wanted.epoch}); registering again")
            self._greet(now)
        elif self.state is SessionState.REPORTING_DEATH and self._final is not None:
            self._send_hello()  # it cannot miss whom it does not know
            self._effects.append(ToLighthouse(self._final))

    def _rejoin(self, rejoin: Rejoin, now: float) -> None:
        if rejoin.incarnation == self._incarnation:
            self._over(rejoin.cause)

    def _over(self, cause: Cause) -> None:
        """Fall silent. A trainer that has left knows that itself, but not that another rank has."""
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
            ):  # it knows us from our trainer, which has not seen what we have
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
        """Beat when the beacon comes, as all do whom it reaches: what arrives together wakes the lighthouse
        once. No beat is put off for that, and one that was sent just before is not repeated."""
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
        """A later lighthouse counts its notices anew."""
        if epoch > self._epoch:
            self._epoch, self._seq = epoch, 0

    def _check_for_gap(self, epoch: int, seq: int) -> None:
        """Ask for what was missed, if anything was. The beacon makes us ask again if that is lost."""
        self._raise_epoch(epoch)
        if epoch == self._epoch and seq > self._seq and self._hello is not None:
            self._effects.append(ToLighthouse(Resync(self._hello.token, self._epoch, self._seq)))

    def _pass_on(self, batch: NoticeBatch) -> None:
        """Pass notices on. Hearing one twice does no harm: the trainer's fence applies each once.

        A life of our own name is no peer's: the present one is over, or it is an earlier one's old story.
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
