"""Records of jobs, members and their ranks, and the table of a member's state transitions.

The table is complete. A transition that is not in it is a bug of the lighthouse and fails an assertion;
whatever a peer can cause is in it.

A member is a replica group, which lives and fails as one: it is suspect while any of its ranks is, and when
one rank ends, the member ends. What belongs to a process rather than to the group is in the rank's ``Slot``.
"""

from __future__ import annotations

from collections import deque
from enum import Enum, auto
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from procguard.lighthouse.health.progress import Progress
from procguard.lighthouse.health.records import JobHealth, MemberHealth
from procguard.lighthouse.incidents.log import IncidentLog
from procguard.lighthouse.notices import NoticeLog
from procguard.lighthouse.quorum.rules import Waiting
from procguard.lighthouse.quorum.standing import StandingQuorum
from procguard.system.progress import Watchdog
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Divergence,
    Hello,
    Incarnation,
    Notice,
    Participant,
    Phase,
    Provenance,
    Quorum,
    QuorumClaim,
    StopScope,
)
from procguard.wire.snapshot_messages import MemberState

if TYPE_CHECKING:
    from procguard.lighthouse.outcome.launch import Launch

SPEAKERS_REMEMBERED_MAX = 8
STEPS_OVERDUE = 10
"""A member that has not asked for a quorum for so many of its longest steps is overdue."""


class Trigger(Enum):
    """What happened to a member."""

    HELLO = auto()
    HEARTBEAT = auto()
    CONNECTION_LOST = auto()
    GRACE_EXPIRED = auto()
    LEASE_EXPIRED = auto()
    OBITUARY = auto()
    STOPPED = auto()
    STALLED = auto()
    SUPERSEDED = auto()
    SILENT_TOGETHER = auto()
    NOT_RETURNED = auto()
    OPERATOR = auto()
    LEAVE = auto()


_ALIVE, _SUSPECT, _FAILED, _LEFT = MemberState
_REPLICA_ID = attrgetter("replica_id")

TRANSITIONS: dict[tuple[MemberState, Trigger], MemberState] = {
    (_ALIVE, Trigger.HELLO): _ALIVE,
    (_SUSPECT, Trigger.HELLO): _ALIVE,
    (_ALIVE, Trigger.HEARTBEAT): _ALIVE,
    (_SUSPECT, Trigger.HEARTBEAT): _ALIVE,
    (_ALIVE, Trigger.CONNECTION_LOST): _SUSPECT,
    (_SUSPECT, Trigger.CONNECTION_LOST): _SUSPECT,
    (_ALIVE, Trigger.SILENT_TOGETHER): _SUSPECT,
    (_SUSPECT, Trigger.SILENT_TOGETHER): _SUSPECT,
    (_SUSPECT, Trigger.GRACE_EXPIRED): _FAILED,
    (_ALIVE, Trigger.LEASE_EXPIRED): _FAILED,
    (_SUSPECT, Trigger.LEASE_EXPIRED): _FAILED,
    (_ALIVE, Trigger.OBITUARY): _FAILED,
    (_SUSPECT, Trigger.OBITUARY): _FAILED,
    (_ALIVE, Trigger.STOPPED): _FAILED,
    (_SUSPECT, Trigger.STOPPED): _FAILED,
    (_ALIVE, Trigger.STALLED): _FAILED,
    (_SUSPECT, Trigger.STALLED): _FAILED,
    (_ALIVE, Trigger.SUPERSEDED): _FAILED,  # by the claim of a later incarnation, never by a new process
    (_SUSPECT, Trigger.SUPERSEDED): _FAILED,
    (_SUSPECT, Trigger.NOT_RETURNED): _FAILED,
    (_ALIVE, Trigger.OPERATOR): _FAILED,
    (_SUSPECT, Trigger.OPERATOR): _FAILED,
    (_ALIVE, Trigger.LEAVE): _LEFT,
    (_SUSPECT, Trigger.LEAVE): _LEFT,
}


class Speaker(NamedTuple):
    """A listener that speaks for a rank, as its Hello names it."""

    topic: bytes
    peer: bytes
    group_address: str
    """Where it serves the rank's group; empty if it does not."""


class Slot:
    """One rank of a member: its process, and the listener that speaks for it. Compared by identity."""

    __slots__ = (
        "compute_us",
        "earlier",
        "group_rank",
        "healed_at",
        "heartbeat_at",
        "listener_peer",
        "member",
        "min_grace_s",
        "min_timeout_s",
        "nonfinite_steps",
        "phase",
        "process",
        "progress",
        "progress_timeout_s",
        "returned_at",
        "saved",
        "step",
        "stopped",
        "suspect",
        "threaded",
        "token",
        "topic",
    )

    def __init__(self, member: Member, hello: Hello, now: float) -> None:
        self.member = member
        self.group_rank = hello.group_rank
        self.token = hello.token
        self.process = hello.process
        self.progress_timeout_s = hello.progress_timeout_s
        self.listener_peer = b""
        self.topic = b""
        self.earlier: deque[Speaker] = deque(maxlen=SPEAKERS_REMEMBERED_MAX)
        """Listeners that another one has replaced, the last one last."""
        self.suspect = False
        self.min_timeout_s = self.min_grace_s = 0.0
        """Lower bounds for this rank's heartbeat timeout and disconnect grace period."""
        self.threaded = True
        self.stopped = False
        self.phase = Phase.STARTING
        self.progress = 0
        self.step = 0
        self.heartbeat_at = now
        self.returned_at = -inf
        """When its heartbeats resumed after a silence, or its process after SIGSTOP."""
        self.compute_us = self.nonfinite_steps = 0
        self.saved: tuple[SavedState, float] | None = None
        """With the time at which it was received."""
        self.healed_at = -inf
        """When its state transfer last made progress."""

    def update(self, hello: Hello, peer: bytes) -> None:
        """Record what a Hello says of the process; a listener's also says where that is reached."""
        self.process = hello.process
        self.progress_timeout_s = hello.progress_timeout_s
        if hello.topic:
            if self.topic and self.topic != hello.topic:
                address = self.member.group_address if self.group_rank == 0 else ""
                self.earlier.append(Speaker(self.topic, self.listener_peer, address))
            self.listener_peer = peer
            self.topic = hello.topic


class Member:
    """One incarnation of a replica group. Compared by identity."""

    __slots__ = (
        "answer",
        "answered_at",
        "answered_round",
        "answered_to",
        "cause",
        "group_address",
        "group_run",
        "group_world_size",
        "has_asked",
        "has_auto_timeout",
        "has_exited",
        "health",
        "idle_since",
        "incarnation",
        "is_condemned",
        "job_id",
        "launch",
        "longest_step_s",
        "provenance",
        "replica_id",
        "request",
        "request_expires_at",
        "request_peer",
        "rounds",
        "slots",
        "state",
        "state_since",
        "step",
        "step_seen",
        "stop_reason",
        "stop_told_at",
        "stops",
        "watchdog",
    )

    def __init__(
        self,
        job_id: str,
        replica_id: str,
        incarnation: Incarnation,
        state: MemberState,
        now: float,
    ) -> None:
        self.job_id = job_id
        self.replica_id = replica_id
        self.incarnation = incarnation
        self.state = state
        self.state_since = now
        self.slots: dict[int, Slot] = {}
        """By group rank. Empty for a member that is known from another's claim only."""
        self.group_run = ""
        self.group_world_size = 1
        self.group_address = ""
        """Where rank 0 serves its group; empty as long as it has not said so."""
        self.step = 0
        """By its last heartbeat or request."""
        self.step_seen = 0
        """The same, when it was last looked at."""
        self.cause: Cause | None = None
        """Why it failed or left."""
        self.request: Participant | None = None
        """The quorum request that waits for an answer."""
        self.request_peer = b""
        """The connection of the last quorum request, which the answer goes to."""
        self.has_asked = False
        """It has requested a quorum at least once."""
        self.idle_since = now
        """Since when it has had no request waiting and was seen to take no step, while it has none."""
        self.longest_step_s = 0.0
        """The longest step between an answer and the next request, which may be several steps later."""
        self.answered_round = 0
        self.answer: Quorum | None = None
        self.answered_at = now
        self.answered_to = b"", 0
        """The connection over which the answer was last sent, and the epoch that it named: a member that has
        seen a later one does not believe it."""
        self.stops = StopScope.NONE
        """What is to end after its next step, by its own wish or an operator's."""
        self.stop_reason = ""
        self.stop_told_at: int | None = None
        """The step at which all its ranks read so in a quorum, or it did not wait for one."""
        self.health = MemberHealth()
        self.watchdog = Watchdog(now)
        self.has_auto_timeout = False
        self.request_expires_at = inf
        self.rounds = 0
        """From its first rank's ``Hello``."""
        self.provenance: Provenance | None = None
        self.launch: Launch | None = None
        self.has_exited = False
        """A rank has exited or left for certain. A member that merely failed may still hold its state."""
        self.is_condemned = False
        """One of its nodes was evicted, so its agents are about to restart it."""

    @property
    def group(self) -> str:
        """Its name in the job's record, which stays the same across restarts."""
        return (self.provenance and self.provenance.group) or self.replica_id

    @property
    def is_regathering(self) -> bool:
        """It rejoins in place, and some of its ranks are still missing."""
        return self.rounds > 0 and not self.has_asked and not self.complete

    @property
    def compute_s(self) -> float:
        """The usual compute time of its slowest rank. 0: unknown."""
        return max([slot.compute_us for slot in self.slots.values()], default=0) / 1e6

    @property
    def nonfinite_steps(self) -> int:
        return max([slot.nonfinite_steps for slot in self.slots.values()], default=0)

    @property
    def live(self) -> bool:
        """Alive or suspect: neither failed nor left."""
        return self.state <= _SUSPECT

    @property
    def complete(self) -> bool:
        """All its ranks have joined."""
        return len(self.slots) == self.group_world_size

    def transition(self, trigger: Trigger, now: float) -> None:
        """Change the state as the table says."""
        state = TRANSITIONS.get((self.state, trigger))
        assert state is not None, f"{self.replica_id}: no transition from {self.state.name} on {trigger.name}"
        if state is not self.state:
            self.state = state
            self.state_since = now

    def starts_asking(self, asks: Participant, now: float) -> None:
        """Note that it has a request waiting from now on."""
        steps = max(1, asks.step - self.step_seen)
        self.longest_step_s = max(self.longest_step_s, (now - self.idle_since) / steps)

    @property
    def stop_to_tell(self) -> StopScope:
        """What is to end after its next step, if it may not know that yet."""
        return self.stops if self.stop_told_at is None else StopScope.NONE

    @property
    def is_leaving(self) -> bool:
        """It knows that its last step was the last one, and saves a checkpoint perhaps."""
        return self.stops is not StopScope.NONE and self.stop_told_at is not None and self.request is None

    def stops_asking(self, now: float) -> None:
        """Note that it has none any more: it was answered, or has given up."""
        self.request = None
        self.idle_since, self.step_seen = now, self.step

    def note_step(self, now: float) -> None:
        """Note whether it has taken steps since it was last looked at: it may do so without asking."""
        if self.step != self.step_seen and self.request is None:
            self.idle_since, self.step_seen = now, self.step

    def overdue(self, now: float, join_timeout_s: float) -> bool:
        """It has not asked for so long that a majority is counted without it."""
        limit_s = max(join_timeout_s, STEPS_OVERDUE * self.longest_step_s)
        return self.request is None and now - self.idle_since > limit_s


class Job:
    """A namespace with its own members, quorum and notices; jobs on one lighthouse never meet."""

    def __init__(self, job_id: str, min_replicas: int, stall_timeout_s: float = 0.0) -> None:
        self.job_id = job_id
        self.min_replicas = min_replicas
        self.members: dict[str, Member] = {}
        self.notices = NoticeLog()
        self.incidents = IncidentLog()
        self.health = JobHealth(Progress(stall_timeout_s))
        self.launch: Launch | None = None
        """The latest one."""
        self.previous: QuorumClaim | None = None
        """The last quorum."""
        self.claimed = False
        """``previous`` is known from its members' claims, not formed by this start of the lighthouse."""
        self.called_off = False
        """Members of the claimed quorum that did not ask have been told that it is over."""
        self.formed_at = 0.0
        """When ``previous`` was formed or, if claimed, learned."""
        self.standing: StandingQuorum | None = None
        """``previous``, if its members go on in it without asking."""
        self.formations = 0
        """Counts the standing ones."""
        self.shrink_only = False
        """The last quorum takes no newcomer in."""
        self.divergence: Divergence | None = None
        """The last time that states of replicas differed."""
        self.diverged_at = 0.0
        self.waiting: Waiting | None = None
        """What the next quorum waits for, as last decided."""
        self.requests_missing = 0
        """So many more members must ask before requests alone can change the last decision. A thousand
        requests that come one by one therefore cost three decisions, not a thousand."""
        self.join_timeout_expired = False
        """``join_timeout`` has just expired: for the next decision only."""

    @property
    def stands(self) -> bool:
        """Whether the last quorum stands, and no member of it has asked since."""
        return self.standing is not None and not self.standing.is_over

    def live(self) -> list[Member]:
        """Alive and suspect members, sorted by replica id."""
        return sorted([m for m in self.members.values() if m.state <= _SUSPECT], key=_REPLICA_ID)

    def saw_step(self, member: Member, step: int, now: float) -> None:
        """Record a member's step. It shows a commit only if the member is in the last quorum."""
        progress = self.health.progress
        if (step <= progress.step and progress.has_started) or member.answer is not self.health.quorum:
            return
        if member.answer is not None:
            progress.saw(step, now)
        elif self.previous is not None and (member.replica_id, member.incarnation) in self.previous.members:
            if progress.has_started:
                progress.saw(step, now)
            else:
                progress.resume(step, len(self.previous.members), now)

    def note_end(self, member: Member, notice: Notice, now: float) -> None:
        """Update the job's health for a member that has failed or left."""
        progress, quarantine = self.health.progress, member.health.quarantine
        if quarantine is not None:
            quarantine.incident.ended_at = now
        elif member.answer is not None and member.answer is self.health.quorum:
            if notice.left_in_good_order:
                progress.saw(notice.step, now)
                progress.replica_left()
            else:
                progress.disturb()

    def has_ended(self, replica_id: str, incarnation: Incarnation) -> bool:
        """Whether that incarnation is known to have failed or left."""
        last = self.notices.last_of(replica_id)
        return last is not None and incarnation <= last.incarnation

    def cause_of_end(self, replica_id: str, incarnation: Incarnation) -> Cause:
        """Why an incarnation that has ended did, as far as that is remembered."""
        last = self.notices.last_of(replica_id)
        if last is not None and last.incarnation == incarnation:
            return last.cause
        return Cause(CauseKind.SUPERSEDED)
