"""The lighthouse's records of jobs, members and ranks, and the state machine of a member.

A *member* is a replica group that has joined a job, with one ``Slot`` per rank. A group that restarts becomes
a new member with a new ID, called its *incarnation*. If any rank is *suspect* (possibly failed), the member
is suspect. If any rank fails or leaves, the whole member fails or leaves.

A rank registers by sending ``Hello``. A background process or thread, the rank's *listener*, then receives
failure notifications and sends heartbeats on the rank's behalf.

A *standing quorum* is reused across steps, so its members send no quorum requests.

``TRANSITIONS`` covers every state change that a client can cause. Any other change fails an assertion.

Other modules set most fields. ``join_requests`` creates members and slots, ``heartbeats`` makes them suspect
or alive again, ``member_list`` ends them, and ``quorum.requests`` stores their requests and quorums.
"""

from __future__ import annotations

from collections import deque
from contextlib import AbstractContextManager, nullcontext
from dataclasses import InitVar, dataclass, field
from enum import Enum, auto
from math import inf
from operator import attrgetter
from typing import NamedTuple

from procguard.lighthouse.health.progress import Progress
from procguard.lighthouse.health.records import JobHealth, MemberHealth
from procguard.lighthouse.incidents.feed import Feed
from procguard.lighthouse.incidents.log import IncidentLog
from procguard.lighthouse.notices import NoticeLog
from procguard.lighthouse.outcome.launch import Launch
from procguard.lighthouse.quorum.rules import Waiting
from procguard.lighthouse.quorum.standing import StandingQuorum
from procguard.system.progress import Watchdog
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.feed_messages import EventKind, FeedEvent
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Divergence,
    Hello,
    Incarnation,
    LeaveReason,
    Notice,
    Participant,
    Phase,
    Process,
    Provenance,
    Quorum,
    QuorumClaim,
    StopScope,
)
from procguard.wire.snapshot_messages import MemberState

LISTENERS_KEPT_MAX = 8
OVERDUE_FACTOR = 10
"""A member is overdue once it has been idle for this multiple of its longest step time.

Idle means neither requesting a quorum nor completing a step. With 30 s steps, for example, the limit is 300
s, or ``join_timeout`` if that is longer.
"""


class Trigger(Enum):
    """An event that can change a member's state."""

    HELLO = auto()
    HEARTBEAT = auto()
    CONNECTION_LOST = auto()
    GRACE_EXPIRED = auto()
    """A disconnected or unresponsive rank did not reconnect within its grace period."""
    LEASE_EXPIRED = auto()
    """A rank sent no heartbeat within its heartbeat timeout."""
    EXIT_REPORTED = auto()
    """A rank's process was reported to have exited without leaving gracefully."""
    STOPPED = auto()
    """A rank's process stayed suspended (SIGSTOP) for too long."""
    STALLED = auto()
    """A rank made no progress, or kept its peers waiting, for too long."""
    SUPERSEDED = auto()
    """A newer incarnation took the member's replica ID."""
    EVICTION_POSTPONED = auto()
    """A rank timed out but is not evicted yet, for example because its whole quorum is unreachable."""
    RECONNECT_EXPIRED = auto()
    """The member did not reconnect with all of its ranks in time after a lighthouse restart."""
    OPERATOR = auto()
    """An operator evicted the member with a ``Kill`` request."""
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
    (_ALIVE, Trigger.EVICTION_POSTPONED): _SUSPECT,
    (_SUSPECT, Trigger.EVICTION_POSTPONED): _SUSPECT,
    (_SUSPECT, Trigger.GRACE_EXPIRED): _FAILED,
    (_ALIVE, Trigger.LEASE_EXPIRED): _FAILED,
    (_SUSPECT, Trigger.LEASE_EXPIRED): _FAILED,
    (_ALIVE, Trigger.EXIT_REPORTED): _FAILED,
    (_SUSPECT, Trigger.EXIT_REPORTED): _FAILED,
    (_ALIVE, Trigger.STOPPED): _FAILED,
    (_SUSPECT, Trigger.STOPPED): _FAILED,
    (_ALIVE, Trigger.STALLED): _FAILED,
    (_SUSPECT, Trigger.STALLED): _FAILED,
    (_ALIVE, Trigger.SUPERSEDED): _FAILED,
    (_SUSPECT, Trigger.SUPERSEDED): _FAILED,
    (_SUSPECT, Trigger.RECONNECT_EXPIRED): _FAILED,
    (_ALIVE, Trigger.OPERATOR): _FAILED,
    (_SUSPECT, Trigger.OPERATOR): _FAILED,
    (_ALIVE, Trigger.LEAVE): _LEFT,
    (_SUSPECT, Trigger.LEAVE): _LEFT,
}


class ListenerInfo(NamedTuple):
    topic: bytes
    peer: bytes
    group_address: str
    """The address of the server that coordinates the group's ranks, or empty if it runs elsewhere."""


@dataclass(eq=False, repr=False, slots=True)
class Slot:
    """One rank of a member: its process and its listener. Compared by identity."""

    member: Member
    hello: InitVar[Hello]
    now: InitVar[float]
    group_rank: int = field(init=False)
    token: bytes = field(init=False)
    """The unique ID of the rank's process."""
    process: Process = field(init=False)
    progress_timeout_s: float = field(init=False)
    heartbeat_at: float = field(init=False)
    listener_peer: bytes = b""
    """The ID of the listener's connection."""
    topic: bytes = b""
    """The listener's private pub/sub topic. The end of that subscription shows that it has disconnected."""
    previous_listeners: deque[ListenerInfo] = field(default_factory=lambda: deque(maxlen=LISTENERS_KEPT_MAX))
    """Replaced listeners. Hellos can arrive out of order, so one of them may really be the current one."""
    suspect: bool = False
    was_disconnected: bool = False
    """Whether the listener's subscription has ended, and is not known to have been renewed."""
    min_timeout_s: float = 0.0
    """A lower bound for this rank's heartbeat timeout."""
    min_grace_s: float = 0.0
    """A lower bound for this rank's disconnect grace period."""
    threaded: bool = True
    """Whether the heartbeats come from a thread of the trainer instead of a separate process."""
    stopped: bool = False
    """Whether the last heartbeat reported the rank's process as suspended, as by SIGSTOP."""
    phase: Phase = Phase.STARTING
    progress: int = 0
    step: int = 0
    responsive_since: float = -inf
    """When the rank last recovered from a heartbeat outage or suspension. Invalid while ``stopped``."""
    compute_us: int = 0
    nonfinite_steps: int = 0
    saved: tuple[SavedState, float] | None = None
    """The rank's latest report on its snapshots and checkpoints, and the time that the report arrived."""
    heal_progress_at: float = -inf
    """When the rank last made progress in loading state from a peer."""

    def __post_init__(self, hello: Hello, now: float) -> None:
        self.group_rank = hello.group_rank
        self.token = hello.token
        self.process = hello.process
        self.progress_timeout_s = hello.progress_timeout_s
        self.heartbeat_at = now

    def update(self, hello: Hello, peer: bytes) -> None:
        self.process = hello.process
        self.progress_timeout_s = hello.progress_timeout_s
        if hello.topic:
            if self.topic and self.topic != hello.topic:
                address = self.member.group_address if self.group_rank == 0 else ""
                self.previous_listeners.append(ListenerInfo(self.topic, self.listener_peer, address))
            self.listener_peer = peer
            self.topic = hello.topic


@dataclass(eq=False, repr=False, slots=True)
class Member:
    """A replica group, from when it joins a job until it fails or leaves. Compared by identity."""

    job_id: str
    replica_id: str
    incarnation: Incarnation
    state: MemberState
    now: InitVar[float]
    state_since: float = field(init=False)
    slots: dict[int, Slot] = field(default_factory=dict)
    """Ranks by group rank. Empty after a lighthouse restart, until the member reconnects."""
    group_run: str = ""
    """An ID shared by the ranks that were launched together. Empty for a group with one rank."""
    group_world_size: int = 1
    group_address: str = ""
    """The address at which the group's other ranks connect to rank 0, or empty if not yet known."""
    step: int = 0
    """The step in the member's last heartbeat or request."""
    idle_start_step: int = 0
    """The value of ``step`` when ``idle_since`` was last set."""
    cause: Cause | None = None
    """Why the member failed or left."""
    request: Participant | None = None
    """The pending quorum request."""
    request_peer: bytes = b""
    """The connection on which to answer the latest quorum request."""
    has_requested: bool = False
    idle_since: float = field(init=False)
    """When the member's last quorum request ended or its step last changed, whichever is later."""
    longest_step_s: float = 0.0
    """The member's longest step time, excluding the time that it spent waiting for a quorum."""
    answered_round: int = 0
    """The sequence number of the last quorum request that was answered."""
    answer: Quorum | None = None
    """The last quorum sent to this member. A quorum's members share the object, so ``is`` compares it."""
    answered_at: float = field(init=False)
    answered_to: tuple[bytes, int] = (b"", 0)
    """The connection and lighthouse epoch (generation number) with which ``answer`` was last sent.

    If either has changed, a retried request is answered again immediately.
    """
    stop_scope: StopScope = StopScope.NONE
    """What to stop gracefully after the next step: nothing, this member, or the whole job."""
    stop_reason: str = ""
    stop_sent_step: int | None = None
    """The step at which the member's ranks were told to stop, or stopped on their own.

    None until then.
    """
    health: MemberHealth = field(default_factory=MemberHealth)
    watchdog: Watchdog = field(init=False)
    is_hung: bool = False
    """Whether it has made a peer time out, and has had no progress since. See ``health.hangs.mark_hung``."""
    has_auto_timeout: bool = False  # whether the member's progress_timeout is "auto"
    request_expires_at: float = inf
    prior_requests: int = 0
    """The number of earlier quorum requests by a process that is rejoining. 0 on its first join."""
    provenance: Provenance | None = None
    """The launch, group name and attempt that the member has from its launcher."""
    launch: Launch[Member] | None = None
    joined_during_training: bool = False
    """Whether its launch had begun to train, and had not ended, when the member joined."""
    has_exited: bool = False
    """Whether a rank is known to have exited or left. Eviction alone does not imply this."""
    is_restarting: bool = False
    """Whether the member is about to be restarted, because one of its nodes was evicted."""

    def __post_init__(self, now: float) -> None:
        self.state_since = now
        self.idle_since = now
        self.answered_at = now
        self.watchdog = Watchdog(now)

    @property
    def group(self) -> str:
        """A name for the replica group that is stable across restarts. Falls back to the replica ID."""
        return (self.provenance and self.provenance.group) or self.replica_id

    @property
    def is_rejoining(self) -> bool:
        """Whether the group is rejoining with its existing processes, and some ranks are still missing."""
        return self.prior_requests > 0 and not self.has_requested and not self.complete

    @property
    def compute_s(self) -> float:
        """The typical compute time of the slowest rank, or 0 if unknown."""
        return max([slot.compute_us for slot in self.slots.values()], default=0) / 1e6

    @property
    def nonfinite_steps(self) -> int:
        return max([slot.nonfinite_steps for slot in self.slots.values()], default=0)

    @property
    def live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.state <= _SUSPECT

    @property
    def complete(self) -> bool:
        """Whether all ranks have joined."""
        return len(self.slots) == self.group_world_size

    @property
    def is_healthy(self) -> bool:
        if self.state is not MemberState.ALIVE or self.is_restarting or not self.complete:
            return False
        return not any(slot.stopped for slot in self.slots.values())

    @property
    def is_requesting(self) -> bool:
        return self.request is not None

    @property
    def is_mirrored(self) -> bool:
        """Whether the ranks report that their snapshots have copies on other nodes."""
        reports = [slot.saved for slot in self.slots.values() if slot.saved]
        return bool(reports) and all(report.mirror_age_s is not None for report, _ in reports)

    @property
    def newest_step(self) -> int:
        """The newest step of any rank. ``step`` is that of rank 0, which may be missing."""
        return max([self.step, *[slot.step for slot in self.slots.values()]])

    def transition(self, trigger: Trigger, now: float) -> None:
        state = TRANSITIONS.get((self.state, trigger))
        assert state is not None, f"{self.replica_id}: no transition from {self.state.name} on {trigger.name}"
        if state is not self.state:
            self.state = state
            self.state_since = now

    def begin_request(self, participant: Participant, now: float) -> None:
        """Update ``longest_step_s`` when a new quorum request arrives."""
        self.is_hung = False
        steps = max(1, participant.step - self.idle_start_step)
        self.longest_step_s = max(self.longest_step_s, (now - self.idle_since) / steps)

    @property
    def unsent_stop(self) -> StopScope:
        """``stop_scope`` if the member has not been told to stop yet, otherwise ``StopScope.NONE``."""
        return self.stop_scope if self.stop_sent_step is None else StopScope.NONE

    @property
    def is_leaving(self) -> bool:
        """Whether the member has taken its last step and is shutting down or saving a final checkpoint."""
        return (
            self.stop_scope is not StopScope.NONE and self.stop_sent_step is not None and self.request is None
        )

    def end_request(self, now: float) -> None:
        self.request = None
        self.idle_since = now
        self.idle_start_step = self.step

    def update_idle_time(self, now: float) -> None:
        """Reset the idle time if the step has changed, since a standing quorum trains without requests."""
        if self.step != self.idle_start_step and self.request is None:
            self.idle_since = now
            self.idle_start_step = self.step

    def overdue(self, now: float, join_timeout_s: float) -> bool:
        """Return whether the member has gone too long without requesting a quorum or finishing a step.

        A quorum requires a majority of the live members, and overdue members are excluded from that count.
        """
        limit_s = max(join_timeout_s, OVERDUE_FACTOR * self.longest_step_s)
        return self.request is None and (self.is_hung or now - self.idle_since > limit_s)


class Job:
    """A namespace with its own members, quorum and notifications, isolated from other jobs."""

    def __init__(self, job_id: str, min_replicas: int, stall_timeout_s: float = 0.0) -> None:
        self.job_id = job_id
        self.min_replicas = min_replicas
        self.members: dict[str, Member] = {}
        self.notices = NoticeLog()
        self.incidents = IncidentLog()
        self.observing: AbstractContextManager[None] = nullcontext()
        """See ``Outbox.observing``."""
        self.health = JobHealth(Progress(stall_timeout_s))
        self.launch: Launch[Member] | None = None
        """The latest launch. A launch is one run of the job, including all replica restarts."""
        self._feed: Feed | None = None
        self._feed_launch: Launch[Member] | None = None
        self.last_quorum: QuorumClaim | None = None
        self.is_quorum_restored = False
        """Whether ``last_quorum`` predates a lighthouse restart and was restored from a member's report."""
        self.is_restored_quorum_invalid = False
        """Whether the restored quorum has been invalidated to make all its members request a new one."""
        self.formed_at = 0.0
        """When ``last_quorum`` was formed or restored."""
        self.standing: StandingQuorum | None = None
        """Tracks the reuse of ``last_quorum``. None if ``last_quorum`` is not a standing quorum."""
        self.standing_quorum_count = 0
        self.shrink_only = False
        """Whether the last quorum admits no new replicas."""
        self.divergence: Divergence | None = None
        self.diverged_at = 0.0
        self.waiting: Waiting | None = None
        """Why the next quorum cannot form yet, as of the last evaluation of the quorum rules."""
        self.requests_missing = 0
        """How many more quorum requests must arrive before the quorum rules are reevaluated.

        This avoids one evaluation per request in a large job.
        """
        self.join_timeout_expired = False
        """Set when ``join_timeout`` expires, and cleared when the quorum rules are next evaluated."""

    @property
    def has_standing_quorum(self) -> bool:
        return self.standing is not None and not self.standing.is_over

    def live(self) -> list[Member]:
        """Return the alive and suspect members, sorted by replica ID."""
        return sorted([m for m in self.members.values() if m.state <= _SUSPECT], key=_REPLICA_ID)

    def feed(self, now: float) -> Feed:
        """Return the latest launch's feed: the events from which launchers build the job's report."""
        if self._feed is None or self._feed_launch is not self.launch:
            self._feed = self.launch.take_feed(now) if self.launch else Feed(now)
            self._feed_launch = self.launch
        return self._feed

    def _record_commit(self, reporter: Member, step: int, now: float) -> None:
        progress = self.health.progress
        if step > progress.step and progress.has_started:
            progress.record_step(step, now)
            with self.observing:
                if self.is_quorum_restored and not self.feed(now).has_quorum:
                    self._describe_restored_quorum(reporter, step, now)
                else:
                    self.feed(now).commit(step, progress.full_size, now)
            self.health.dropout = None  # the job has recovered from the last loss of a replica

    def _describe_restored_quorum(self, reporter: Member, step: int, now: float) -> None:
        """Add the previous lighthouse's last quorum to the event feed.

        The previous lighthouse may have exited before any launcher had read about its last quorum.
        """
        for name, incarnation in self.last_quorum.members if self.last_quorum else ():
            member = self.members.get(name)
            # If ``reporter`` has named the step while leaving, the feed has yet to get its end.
            if member and (member is reporter or not self.has_ended(name, incarnation)):
                hosts = tuple(sorted({slot.process.host for slot in member.slots.values()}))
                self.feed(now).add(FeedEvent(EventKind.JOIN, step, name, hosts, str(incarnation)), now)
        self.feed(now).add(FeedEvent(EventKind.QUORUM, step), now)

    def _is_in_last_quorum(self, member: Member) -> bool:
        # Unlike ``last_quorum``, ``health.quorum`` is None until this lighthouse has formed a quorum itself.
        if member.answer is not self.health.quorum:
            return False
        if member.answer is not None:
            return True
        # This lighthouse has formed no quorum yet, so the job still trains in that of its predecessor.
        restored = self.last_quorum.members if self.last_quorum else ()
        return (member.replica_id, member.incarnation) in restored

    def record_step(self, member: Member, step: int, now: float) -> None:
        """Record a member's step as job progress, but only if the member is in the last quorum."""
        progress = self.health.progress
        if (step <= progress.step and progress.has_started) or not self._is_in_last_quorum(member):
            return
        if progress.has_started:
            self._record_commit(member, step, now)
        elif member.answer is None and self.last_quorum is not None:
            # This is the first step seen after a lighthouse restart. It is the baseline, not a new commit.
            progress.resume(step, len(self.last_quorum.members), now)

    def record_end(self, member: Member, notice: Notice, now: float) -> None:
        """Update the job's health statistics after a member has failed or left."""
        progress = self.health.progress
        quarantine = member.health.quarantine
        # A quarantined member is outside the quorum, so its end does not disrupt training.
        if quarantine is not None:
            quarantine.incident.ended_at = now
        elif self._is_in_last_quorum(member):
            if notice.left_in_good_order:
                self.record_step(member, notice.step, now)
            if notice.left_in_good_order and notice.cause.leave_reason is not LeaveReason.FAILED:
                progress.replica_left()
            else:
                progress.mark_disrupted()

    def has_ended(self, replica_id: str, incarnation: Incarnation) -> bool:
        """Return whether this incarnation is known to have failed or left."""
        last = self.notices.latest_for(replica_id)
        return last is not None and incarnation <= last.incarnation

    def cause_of_end(self, replica_id: str, incarnation: Incarnation) -> Cause:
        """Return why an incarnation ended. If that is no longer known, report it as superseded."""
        last = self.notices.latest_for(replica_id)
        if last is not None and last.incarnation == incarnation:
            return last.cause
        return Cause(CauseKind.SUPERSEDED)
