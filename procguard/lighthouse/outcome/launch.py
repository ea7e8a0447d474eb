"""The lighthouse's view of one *launch*: one run of a job, including all replica restarts. Does no I/O.

A *member* is a replica group that has joined the lighthouse (the quorum server). A *launcher* is the
``procguard-run --replicas`` process that starts and restarts the replica groups of one node.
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
"""If a launcher sends no report for this long, its replica groups no longer count as running."""
UNRESPONSIVE_GRACE_S = 600.0
"""How long to wait for an unresponsive replica or launcher, which may only be paused or disconnected."""


class Node(NamedTuple):
    """The last report of one node's launcher."""

    reported_at: float
    running: tuple[str, ...]
    """The node's replica groups that are running or may be restarted."""


class Launch:
    """The progress of one launch, and which replicas have its newest training state.

    Attributes:
        members: the most recent member for each replica group name.
        holders: the members of the last quorum, which hold the training state, by replica ID.
        synced: the ``holders`` that were up to date when they entered a quorum and have missed none since.
        synced_at_finish: a copy of ``synced``, taken when a replica finished training. Members in this set
            are allowed to run their remaining steps, even though the job already counts as finished.
        nodes: the last report of each launcher, by node rank.
        notified_groups: (node rank, group name) pairs. A pair is added when the group's launcher reports that
            it is exiting because the job has ended.
        has_trained: whether this lighthouse has formed a quorum for the launch.
        inherited_step: the newest step that this lighthouse knows an earlier one to have reached.
        previous_step: the step at which the previous launch finished. Reset to 0 when this launch forms a
            quorum.
        previous_phase: the record of the previous training phase. A script may train in several phases, such
            as pretraining and fine-tuning, and each phase is a separate launch.
        waiting_since: when the lighthouse began to wait for absent replicas, or ``inf`` if it is not waiting.
    """

    def __init__(self, previous: Launch | None = None) -> None:
        self.record = JobRecord()
        self.members: dict[str, Member] = {}
        self.holders: dict[str, Member] = {}
        self.synced: set[Member] = set()
        self.synced_at_finish: set[Member] = set()
        self.nodes: dict[int, Node] = {}
        self.notified_groups: set[tuple[int, str]] = set()
        self.has_trained = False
        self.previous_phase: JobRecord | None = None
        self.inherited_step = self.previous_step = 0
        self.waiting_since = self.ended_at = inf
        if previous is not None:
            last = previous.current_record()
            self.record.lost_steps, self.record.last_rollback = last.lost_steps, last.last_rollback
            if last.finishers:
                self.previous_step = last.step
            else:
                self.record.step = last.step

    def current_record(self) -> JobRecord:
        """Return ``record``, after updating its step from the latest heartbeats."""
        self.record.step = max([self.record.step, *[holder.step for holder in self.holders.values()]])
        return self.record

    def has_finished_previous_phase(self, group: str, attempt: str) -> bool:
        """Return whether ``group`` finished the previous training phase and has not restarted since.

        ``attempt`` is an ID that changes each time the group restarts.
        """
        last = self.previous_phase.departures.get(group) if self.previous_phase else None
        return last is not None and last.reason is LeaveReason.FINISHED and last.attempt == attempt

    def is_holder(self, member: Member) -> bool:
        """Return whether this replica was in the last quorum and may still hold the training state."""
        return self.holders.get(member.replica_id) is member and not member.has_exited

    def peer_step(self, member: Member) -> int:
        """Return the newest step that a healthy peer of ``member`` has reached."""
        return max(
            [peer.step for peer in self.holders.values() if peer is not member and _is_healthy(peer)],
            default=0,
        )

    def recovery_threshold(self, member: Member) -> int:
        """Return a step number. Restarting ``member`` is safe if its own step is less than this number.

        A restart is safe if a healthy peer is ahead of ``member``. It is also safe if a peer is at the same
        step and is requesting a quorum, because the request proves that the peer is not hung.
        """
        peers = [peer for peer in self.holders.values() if peer is not member and _is_healthy(peer)]
        return max([peer.step + (peer.request is not None) for peer in peers], default=0)

    def may_lose_state_without(self, member: Member) -> bool:
        """Return whether killing ``member`` could destroy the only copy of the newest training state.

        Replicas commit each step together but report it at different times, so a peer that appears to be one
        step behind counts as up to date. If all peers have failed, even a member that missed the last quorum
        may have the only copy.
        """
        if member.has_exited or member.is_restarting or self.current_record().is_final:
            return False
        reports = [slot.saved[0] for slot in member.slots.values() if slot.saved]
        if reports and all(each.mirror_age_s is not None for each in reports):
            return False  # its launchers keep a snapshot that outlives any one node
        # Consider the step of every rank, because rank 0 may be missing.
        step = max([member.step, *[slot.step for slot in member.slots.values()]])
        return self.peer_step(member) < max(step - 1, min(step, 1))

    def awaits_exit_code(self, now: float, exclude_node: int) -> bool:
        """Return whether the job's result depends on an exit code that another node has yet to report."""
        return any(
            rank != exclude_node
            and now - node.reported_at < UNRESPONSIVE_GRACE_S
            and any(map(self.record.awaits_exit_of, node.running))
            for rank, node in self.nodes.items()
        )

    def is_running(self, now: float, exclude_node: int | None = None) -> bool:
        """Return whether any replica is running or will be restarted. Ignores ``exclude_node``'s report."""
        for rank, node in self.nodes.items():
            if node.running and rank != exclude_node and now - node.reported_at < LAUNCHER_SILENCE_S:
                return True
        if self.nodes and self.record.is_final:
            # After training ends, only the launchers know whether a replica's script is still running.
            return False
        return any(member.live for member in self.members.values()) or any(
            self.is_holder(each) and now - each.state_since < UNRESPONSIVE_GRACE_S
            for each in self.holders.values()
        )

    def view(self, now: float) -> OutcomeView:
        return self.current_record().view(is_running=self.is_running(now))


def _is_healthy(member: Member) -> bool:
    if member.state is not MemberState.ALIVE or member.is_restarting or not member.complete:
        return False
    return not any(slot.stopped for slot in member.slots.values())
