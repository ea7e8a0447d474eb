"""The lighthouse's view of one *launch*: one run of a job, including all replica restarts. Does no I/O.

``launches`` adds the replicas, ``quorum_gate`` the quorums, and ``launchers`` the nodes' reports. A launch
answers two kinds of question:

- During training: replica A is silent at step 70. Can it be killed, or does no peer have that state?
- Afterward: B has exited with 0. Can its launcher exit, or is A's main process still saving the model?

Its ``JobRecord`` has the job's step and outcome. The record's ``finishers`` are the replicas that have
completed training, and it ``is_final`` once the job has finished or was stopped.
"""

from __future__ import annotations

from math import inf
from typing import Generic, NamedTuple, Protocol, TypeVar

from procguard.lighthouse.incidents.feed import Feed
from procguard.lighthouse.outcome.record import JobRecord, awaits_main
from procguard.wire.messages import LeaveReason, capped
from procguard.wire.outcome_messages import OutcomeView

LAUNCHER_SILENCE_S = 15.0
"""If a launcher sends no report for this long, its replica groups no longer count as running."""
UNRESPONSIVE_GRACE_S = 600.0
"""How long to wait for an unresponsive replica or launcher, which may only be paused or disconnected."""
MAIN_SILENCE_S = 80.0
"""How long replicas that have succeeded keep their nodes waiting for the main process's silent node."""


class Node(NamedTuple):
    """The last report of one node's launcher."""

    reported_at: float
    running: tuple[str, ...]
    """The node's replica groups that are running or may be restarted."""
    obsolete: tuple[str, ...] = ()
    """The groups that the reply asked the launcher to stop, because the job has ended."""


class Replica(Protocol):
    """What a launch reads from a ``members.Member``, which in turn refers to its launch."""

    replica_id: str
    state_since: float
    has_exited: bool
    is_restarting: bool

    @property
    def step(self) -> int:
        """The step of the replica's rank 0."""

    @property
    def newest_step(self) -> int:
        """The highest step of any of its ranks."""

    @property
    def live(self) -> bool: ...

    @property
    def is_healthy(self) -> bool: ...

    @property
    def is_requesting(self) -> bool: ...

    @property
    def is_mirrored(self) -> bool: ...


M = TypeVar("M", bound=Replica)


class Launch(Generic[M]):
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
        dissolved: the groups that have given a node to another group, and so cannot return with their state.
        started_ranks: for each group whose start this lighthouse has seen, its attempt and the ranks that
            have joined and left in it.
        has_trained: whether this lighthouse has formed a quorum for the launch.
        inherited_step: the newest step that this lighthouse knows an earlier one to have reached.
        previous_step: the step at which the previous launch finished. Reset to 0 when this launch forms a
            quorum.
        previous_phase: the record of the previous training phase. A script may train in several phases, such
            as pretraining and fine-tuning, and each phase is a separate launch.
        waiting_since: when the lighthouse began to wait for absent replicas, or ``inf`` if it is not waiting.
        ended_at: when ``launchers`` first saw a final outcome, or ``inf``. ``obsolete`` counts from then.
        restored_at: when a launcher first brought the record of an earlier lighthouse.
        early_feed: the launchers' notes from before any replica joined. Their senders may exit before then.
    """

    def __init__(self, previous: Launch[M] | None = None) -> None:
        self.record = JobRecord()
        self.members: dict[str, M] = {}
        self.holders: dict[str, M] = {}
        self.synced: set[M] = set()
        self.synced_at_finish: set[M] = set()
        self.nodes: dict[int, Node] = {}
        self.notified_groups: set[tuple[int, str]] = set()
        self.dissolved: set[str] = set()
        self.started_ranks: dict[str, tuple[str, set[int]]] = {}
        self.has_trained = False
        self.early_feed: Feed | None = None
        self.previous_phase: JobRecord | None = None
        self.inherited_step = 0
        self.previous_step = 0
        self.waiting_since = inf
        self.ended_at = inf
        self.restored_at: float | None = None
        if previous is not None:
            last = previous.current_record()
            self.record.lost_steps = last.lost_steps
            self.record.last_rollback = last.last_rollback
            # A launch that follows an unfinished one inherits its step, so that a restart from an older state
            # counts as lost steps.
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

    def is_holder(self, member: M) -> bool:
        """Return whether this replica was in the last quorum and may still hold the training state."""
        return self.holders.get(member.replica_id) is member and not member.has_exited

    def take_feed(self, now: float) -> Feed:
        """Return a feed of events for this launch: ``early_feed``, which is then cleared, or a new one."""
        feed = self.early_feed or Feed(now)
        self.early_feed = None
        return feed

    def is_obsolete(self, group: str) -> bool:
        return any(group in node.obsolete for node in self.nodes.values())

    def peer_step(self, member: M) -> int:
        """Return the newest step that a healthy peer of ``member`` has reached."""
        return max(
            [peer.step for peer in self.holders.values() if peer is not member and peer.is_healthy],
            default=0,
        )

    def recovery_threshold(self, member: M) -> int:
        """Return the step below which ``member`` is safe to restart. Its ranks compare their own with it.

        A restart is safe if a healthy peer is ahead of ``member``. It is also safe if a peer is at the same
        step and is requesting a quorum, because the request proves that the peer is not hung.
        """
        peers = [peer for peer in self.holders.values() if peer is not member and peer.is_healthy]
        return max([capped(peer.step + 1) if peer.is_requesting else peer.step for peer in peers], default=0)

    def may_lose_state_without(self, member: M) -> bool:
        """Return whether killing ``member`` could destroy the only copy of the newest training state.

        If all peers have failed, even a member that missed the last quorum may have the only copy.
        """
        if member.has_exited or member.is_restarting or self.current_record().is_final:
            return False
        if member.is_mirrored:
            return False  # its launchers keep a snapshot that outlives any one node
        return self.peer_step(member) < oldest_up_to_date_step(member.newest_step)

    def awaits_exit_code(self, now: float, exclude_node: int) -> bool:
        """Return whether the job's result depends on an exit code that another node has yet to report."""
        record = self.record
        # After a takeover, the main process's node may not be in ``nodes`` yet, so wait without a report.
        is_restoring = self.restored_at is not None and now - self.restored_at < MAIN_SILENCE_S
        if is_restoring and (record.lacks_only_main or awaits_main(self.view(now))):
            return True
        # Another replica has exited with 0, but the model is not saved until the main process does so too.
        if record.lacks_only_main:
            heard_at = [
                node.reported_at for rank, node in self.nodes.items() if rank != exclude_node and node.running
            ]
            return now - max(heard_at, default=-inf) < MAIN_SILENCE_S
        # While no replica has exited with 0, wait much longer for one that is still running its script.
        return any(
            rank != exclude_node
            and now - node.reported_at < UNRESPONSIVE_GRACE_S
            and any(map(record.awaits_exit_of, node.running))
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
        # An evicted holder that is not known to have exited may only be cut off, and can return.
        return any(member.live for member in self.members.values()) or any(
            self.is_holder(holder) and now - holder.state_since < UNRESPONSIVE_GRACE_S
            for holder in self.holders.values()
        )

    def view(self, now: float) -> OutcomeView:
        return self.current_record().view(is_running=self.is_running(now))


def oldest_up_to_date_step(step: int) -> int:
    """Return the lowest step that a peer can report and still have the state of a replica at ``step``.

    Replicas commit each step together but report it at different times, so a peer may appear one step behind.
    Step 0 does not count as one behind, because it also stands for having no trained state at all.
    """
    return step - 1 if step > 1 else step
