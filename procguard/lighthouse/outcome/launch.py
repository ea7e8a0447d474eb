"""Tracks the progress of one launch of a job, and which replicas hold its newest state. Does no I/O.

A *launch* is one run of a job, including all replica restarts. A *launcher* is the ``procguard-run
--replicas`` process that starts and restarts the replica groups of one node.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from procguard.lighthouse.members import Member
from procguard.lighthouse.outcome.record import JobRecord
from procguard.wire.messages import LeaveReason
from procguard.wire.outcome_messages import OutcomeView
from procguard.wire.snapshot_messages import MemberState

LAUNCHER_SILENCE_S = 15.0
"""How long a launcher may be silent before its replica groups no longer count as running."""
SUSPICION_S = 600.0
"""How long an evicted replica still counts as running if it may hold the job's newest state."""


class Node(NamedTuple):
    """The last report of one node's launcher."""

    reported_at: float
    running: tuple[str, ...]
    """The node's replica groups that are running or may be restarted."""


class Launch:
    """One launch of a job. It is kept after the members have failed or left.

    Attributes:
        record: the launch's newest committed step and the departures of its replicas.
        members: the latest member of each replica group.
        holders: the members of the last quorum, which hold the training state, by replica ID. If one of them
            rejoins without a restart, its new ``Member`` replaces the old one.
        synced: the holders that once had the newest state and have been in every quorum since then.
        synced_at_finish: the value of ``synced`` when a replica finished. These holders may still repeat the
            finished replica's last steps.
        nodes: the last report of each launcher, by node rank.
        informed: the (node rank, group) pairs whose launcher was notified of the job's end before exiting.
        has_trained: whether this lighthouse has formed a quorum for the launch.
        previous_step: the step at which the previous launch finished. Reset to 0 when this launch forms a
            quorum.
        previous_phase: the record of the previous launch, if both launches ran in the same processes. This
            happens when a script trains in several phases.
        waiting_since: when the lighthouse began to delay a quorum, or its answer to a late launcher, in
            order to wait for other replicas. ``inf`` if there is no such wait.
    """

    def __init__(self, previous: Launch | None = None) -> None:
        self.record = JobRecord()
        self.members: dict[str, Member] = {}
        self.holders: dict[str, Member] = {}
        self.synced: set[Member] = set()
        self.synced_at_finish: set[Member] = set()
        self.nodes: dict[int, Node] = {}
        self.informed: set[tuple[int, str]] = set()
        self.has_trained = False
        self.previous_phase: JobRecord | None = None
        self.previous_step = 0
        self.waiting_since = self.ended_at = inf
        if previous is not None:
            last = previous.current_record()
            self.record.lost_steps, self.record.last_loss = last.lost_steps, last.last_loss
            if last.finishers:
                self.previous_step = last.step
            else:
                self.record.step = last.step

    def current_record(self) -> JobRecord:
        """Return the record, updated with the steps that heartbeats have reported."""
        self.record.step = max([self.record.step, *[holder.step for holder in self.holders.values()]])
        return self.record

    def has_finished_previous_phase(self, group: str, attempt: str) -> bool:
        """Return whether ``group`` finished the script's previous training phase and has not restarted.

        ``attempt`` identifies the group's current start, and changes with each restart.
        """
        last = self.previous_phase.departures.get(group) if self.previous_phase else None
        return last is not None and last.reason is LeaveReason.FINISHED and last.attempt == attempt

    def is_holder(self, member: Member) -> bool:
        """Return whether this replica was in the last quorum and may still hold the training state."""
        return self.holders.get(member.replica_id) is member and not member.has_exited

    def peer_step(self, member: Member) -> int:
        """Return the newest step that another replica is known to hold."""
        return max(
            [peer.step for peer in self.holders.values() if peer is not member and _is_safe(peer)], default=0
        )

    def replaceable_below(self, member: Member) -> int:
        """Return a step limit: a peer can restore ``member``'s state if ``member`` is at a lower step.

        A peer at the same step as ``member`` can restore the state only if all of the peer's ranks are
        requesting a quorum. Otherwise, the peer may be blocked too.
        """
        peers = [peer for peer in self.holders.values() if peer is not member and _is_safe(peer)]
        return max([peer.step + (peer.request is not None) for peer in peers], default=0)

    def depends_on(self, member: Member) -> bool:
        """Return whether ending this replica's processes could destroy the only up-to-date state.

        The members of a quorum take each step together, so a peer whose heartbeat is one step behind counts
        as up to date. The result can also be True for a replica outside the last quorum, because the members
        of that quorum may have failed since.
        """
        if member.has_exited or member.is_restarting or self.current_record().is_final:
            return False
        step = max([member.step, *[slot.step for slot in member.slots.values()]])  # rank 0 may be missing
        return self.peer_step(member) < max(step - 1, min(step, 1))

    def awaits_finisher(self, now: float, apart_from: int) -> bool:
        """Return whether a node other than ``apart_from`` has yet to report the exit of a finished group.

        The job's result depends on that exit. A launcher that has stopped reporting is awaited for up to
        ``SUSPICION_S``, because it may only be paused or disconnected.
        """
        return any(
            rank != apart_from
            and now - node.reported_at < SUSPICION_S
            and any(map(self.record.awaits_exit_of, node.running))
            for rank, node in self.nodes.items()
        )

    def is_running(self, now: float, apart_from: int | None = None) -> bool:
        """Return whether any replica runs or will restart. Ignore the launcher of node ``apart_from``."""
        for rank, node in self.nodes.items():
            if node.running and rank != apart_from and now - node.reported_at < LAUNCHER_SILENCE_S:
                return True
        if self.nodes and self.record.is_final:
            # After the job has ended, only the launchers know whether a replica still has work to do.
            return False
        return any(member.live for member in self.members.values()) or any(
            self.is_holder(each) and now - each.state_since < SUSPICION_S for each in self.holders.values()
        )

    def view(self, now: float) -> OutcomeView:
        return self.current_record().view(is_running=self.is_running(now))


def _is_safe(member: Member) -> bool:
    """Return whether this replica is alive, has all of its ranks, and is neither stopped nor restarting."""
    if member.state is not MemberState.ALIVE or member.is_restarting or not member.complete:
        return False
    return not any(slot.stopped for slot in member.slots.values())
