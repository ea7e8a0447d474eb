"""Assigns node ranks to the launchers of a job with replicas. Does no I/O.

``NodeList`` calls ``admit`` for the request that each launcher repeats twice per second. With ``--nnodes 2``
and launchers on A, B and C:

1. A and B get ranks 0 and 1. Each assignment has an increasing ID, its *grant*. From then on, their requests
   *claim* that rank with that grant, from which a new lighthouse learns the ranks. C stays a spare.
2. B goes silent. After 15 s, ``_assign_spare`` gives rank 1 to C, with a later grant.
3. B returns and claims rank 1. ``_claim`` gives the rank back if C has not trained yet, or if B has a newer
   state than the job. Otherwise, the later grant normally wins, and B becomes the spare.

Without a spare, ``_regroup`` moves the surviving nodes of incomplete replicas together to complete one.

One launcher hosts the lighthouse. To *take over* is to start a new one after losing contact with it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from procguard.lighthouse.events import LighthouseOptions, Outbox
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.member_list import drop_oldest
from procguard.lighthouse.node_training import NodeTraining
from procguard.lighthouse.outcome.launch import LAUNCHER_SILENCE_S, MAIN_SILENCE_S
from procguard.lighthouse.outcome.launches import Launches
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX, deciders, has_succeeded
from procguard.lighthouse.regrouping import RankState, moves
from procguard.lighthouse.rendezvous.run import Run
from procguard.wire.messages import Incarnation, clipped
from procguard.wire.node_list_messages import NodeListAnswer, NodeListRequest, Presence
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.rendezvous_messages import RunEnd

SILENT_S = 3.0
"""A launcher that is out of contact for this long may be about to take over."""
CLAIMS_S = 5.0
"""After a restart or a stall, the time that launchers get to claim their ranks before spares take them."""
REGROUP_S = 1.0
"""The interval between attempts to regroup, each of which visits all launchers."""
SAVER_SILENCE_S = MAIN_SILENCE_S - 10.0
"""A silent node may still be saving the model, so a spare replaces it only just before the job would fail."""
FIRST_REPLICA = "0"
"""The only replica that has the main process if it restarts after training."""


@dataclass
class Launcher:
    """A launcher's last request, and its place in the job."""

    heard_at: float
    heard_number: int
    """The number of the hosting lease's latest renewal at ``heard_at``. Only ``NodeList`` reads it."""
    host: str = ""
    command: str = ""
    step: int = 0
    """The step of a replica that is training entirely on this node, or 0 if there is none."""
    can_take_over: bool = False
    """Whether the launcher would take over if this lighthouse were lost."""
    is_rank_fixed: bool = False
    rank: int | None = None
    grant: Incarnation | None = None
    was_spare: bool = False
    """Whether this lighthouse has chosen the launcher's rank."""
    barred: set[int] = field(default_factory=set)
    """The ranks on which the script failed while this launcher was a spare."""


class Counts(NamedTuple):
    """A summary of the responsive launchers. ``NodeListAnswer`` describes the fields."""

    present: int = 0
    ranked: int = 0
    has_successor: bool = False


class NodeRanks:
    def __init__(
        self,
        options: LighthouseOptions,
        launches: Launches,
        runs: Mapping[str, Run],
        ids: IdSequence,
        outbox: Outbox,
        now: float,
    ) -> None:
        self._owner = options.owner
        """The token of the launcher that has started this lighthouse."""
        self._launches = launches
        self._runs = runs
        self._training = NodeTraining(launches, runs)
        self._ids = ids
        self._outbox = outbox
        self.launchers: dict[str, Launcher] = {}
        """The launchers by token, which is the ID of a launcher's process."""
        self._claims_until = now + CLAIMS_S if options.restarted else now
        """Until this time, no launcher gets a rank that a silent one may still claim."""
        self._by_rank: dict[int, Launcher] = {}
        self._left_at: dict[int, float] = {}
        """When a launcher last gave up each rank."""
        self._began_at = now
        self._regroup_at = now
        self._grant_count = 0
        self._has_script_failed = False
        self._counted_at = -inf
        """When ``_counts`` was computed, or ``-inf`` if it is outdated."""
        self._counts = Counts()

    def admit(
        self, answer: NodeListAnswer, request: NodeListRequest, lease_number: int, now: float
    ) -> NodeListAnswer:
        """Add, update or remove a launcher of this job, and return ``answer`` with its rank."""
        if request.presence is not Presence.PRESENT:
            self.remove(request, now)
            return answer
        launcher = self.launchers.get(request.token)
        if launcher is None:
            if len(self.launchers) >= GROUPS_KEPT_MAX:
                return answer._replace(problem=f"the job has {GROUPS_KEPT_MAX} nodes, which is the limit")
            launcher = Launcher(now, lease_number)
            self.launchers[request.token] = launcher
            self._counted_at = -inf
        self._ids.observe(request.epoch, request.host)
        launcher.host = request.host
        launcher.command = request.command
        launcher.step = request.step
        # A launcher that gets no answers may take over, even though its requests arrive.
        launcher.heard_at = now - request.silent_s
        launcher.heard_number = lease_number
        launcher.can_take_over = request.can_succeed
        launcher.is_rank_fixed = request.is_rank_fixed
        problem = ""
        # A ``node_count`` of 0 means that the rendezvous places the spares, as in a job without replicas.
        if launcher.rank is None and request.rank is not None:
            problem = self._claim(launcher, request.rank, request.grant, request.job_id, now)
        elif launcher.rank is None and request.node_count and not self.outcome(request.job_id, now):
            self._assign_spare(launcher, request, now)
        elif launcher.rank is None and request.node_count:
            # Training has ended, so a spare is needed only if the model has yet to be saved.
            self._assign_to_save(launcher, request, now)
        if now >= max(self._regroup_at, self._claims_until):
            self._regroup_at = now + REGROUP_S
            self._regroup(request.job_id, min(request.node_count, GROUPS_KEPT_MAX), now)
        # Without a fixed ``--node-rank``, a launcher that does not get its rank becomes a spare.
        problem = problem if request.is_rank_fixed else ""
        return answer._replace(rank=launcher.rank, grant=launcher.grant, problem=problem)

    def remove(self, request: NodeListRequest, now: float) -> None:
        launcher = self.launchers.pop(request.token, None)
        self._counted_at = -inf
        if launcher is not None and launcher.rank is not None:
            del self._by_rank[launcher.rank]
            drop_oldest(self._left_at, GROUPS_KEPT_MAX)
            self._left_at[launcher.rank] = now
            if request.presence is Presence.FAILED and not request.is_rank_fixed:
                self._has_script_failed = True
                for other in self.launchers.values():
                    # The script would fail on a spare too. Only a launcher that starts later may take this
                    # rank.
                    other.barred.add(launcher.rank)

    def await_claims(self, now: float) -> None:
        """Keep spares from taking ranks until the launchers have had time to claim theirs."""
        self._claims_until = now + CLAIMS_S

    # --- claims

    def _claim(
        self, launcher: Launcher, rank: int, grant: Incarnation | None, job_id: str, now: float
    ) -> str:
        """Give the launcher the rank that it requests. Return why that is impossible, or "" on success."""
        occupant = self._by_rank.get(rank)
        if occupant is None:
            self._assign(launcher, rank, grant)
        elif grant and self._must_give_back(occupant, launcher, job_id):
            self._assign(launcher, rank)  # with a new grant, so that the spare's claim loses
        elif self._displaces(launcher, grant, occupant, job_id, now):
            self._assign(launcher, rank, grant)
        else:
            return clipped(f"node rank {rank} is already used by {occupant.host}")
        return ""

    def _must_give_back(self, occupant: Launcher, returning: Launcher, job_id: str) -> bool:
        """Return whether a former spare yields to the node that it replaced, which may have newer state."""
        return occupant.was_spare and (
            self._training.is_ahead(job_id, returning.step)
            or not self._training.has_trained(job_id, occupant.host)
        )

    def _displaces(
        self, launcher: Launcher, grant: Incarnation | None, occupant: Launcher, job_id: str, now: float
    ) -> bool:
        """Return whether ``launcher``, which claims the rank of ``occupant`` with ``grant``, wins."""
        is_occupant_silent = now - occupant.heard_at >= SILENT_S
        is_occupant_training = occupant.step and not is_occupant_silent and not self.outcome(job_id, now)
        if is_occupant_training and not launcher.step and not launcher.is_rank_fixed:
            # A lighthouse that was cut off may have granted the rank of a running replica to an idle spare.
            return False
        if grant is None:
            # The launcher is new, as when a lost node's command is run again with the same ``--node-rank``.
            return is_occupant_silent and now >= self._claims_until
        # A grant is a pair of epoch and count, so those of a later lighthouse sort higher.
        return grant > (occupant.grant or Incarnation(0, 0))

    def _assign(
        self, launcher: Launcher, rank: int, grant: Incarnation | None = None, *, was_spare: bool = False
    ) -> None:
        """Give a rank to a launcher, with a new grant unless it has one. The last holder loses the rank."""
        if (other := self._by_rank.get(rank)) is not None:
            other.rank = None
            other.grant = None
        self._grant_count += 1
        launcher.rank = rank
        launcher.grant = grant or Incarnation(self._ids.epoch, self._grant_count)
        self._by_rank[rank] = launcher
        self._counted_at = -inf
        launcher.was_spare = was_spare

    # --- spares

    def _assign_spare(self, launcher: Launcher, request: NodeListRequest, now: float) -> None:
        """Give a spare the lowest rank that is free for it, if there is one."""
        if now < self._claims_until or now - launcher.heard_at >= SILENT_S:
            return
        for rank in range(min(request.node_count, GROUPS_KEPT_MAX)):
            other = self._by_rank.get(rank)
            is_free = other is None or (
                now - other.heard_at >= LAUNCHER_SILENCE_S
                and not self._training.is_training(request.job_id, rank)
            )
            if is_free and rank not in launcher.barred:
                # A silent node's replica may have the only copy of the state. The job then waits for it, and
                # replacing it would make it stop its workers when it returns.
                if not self._training.awaits_last_copy(request.job_id):
                    self._assign(launcher, rank, was_spare=True)
                return

    def _assign_to_save(self, launcher: Launcher, request: NodeListRequest, now: float) -> None:
        """Replace a node that was lost after training, so that its replica saves the model again.

        For example, all replicas complete the last step (the *finishers*), and the main process's node loses
        power during the save. This helps only replica 0, whose node ranks come first: no other replica has
        the main process when it restarts after training.
        """
        launch = self._launches.latest.get(request.job_id)
        if launch is None or now < self._claims_until or now - launcher.heard_at >= SILENT_S:
            return
        finishers = launch.current_record().finishers
        if (
            not finishers
            or has_succeeded(finishers)
            or any(member.live for member in launch.members.values())
        ):
            return
        # The *deciders* are the finished replicas whose exit codes determine whether the job has succeeded.
        if not all(finisher.is_main and finisher.group == FIRST_REPLICA for finisher in deciders(finishers)):
            return
        nodes_per_replica = min(request.node_count, GROUPS_KEPT_MAX) // max(1, launch.record.replicas)
        for rank in range(max(1, nodes_per_replica)):
            if self._silent_s(rank, now) >= SAVER_SILENCE_S and rank not in launcher.barred:
                launch.record.restarted(FIRST_REPLICA)  # so that its rendezvous stops waiting for the node
                self._assign(launcher, rank)
                return

    def _silent_s(self, rank: int, now: float) -> float:
        launcher = self._by_rank.get(rank)
        return now - (launcher.heard_at if launcher else self._left_at.get(rank, self._began_at))

    # --- regrouping

    def _regroup(self, job_id: str, node_count: int, now: float) -> None:
        """Move the idle nodes of incomplete replicas, if they can complete one and no spare is about to."""
        launch = self._launches.latest.get(job_id)
        # Regrouping needs several replicas that each span several nodes.
        if launch is None or not 1 < launch.record.replicas < node_count or self.outcome(job_id, now):
            return
        launchers = self.launchers.values()
        if any(
            launcher.rank is None and not launcher.is_rank_fixed and now - launcher.heard_at < SILENT_S
            for launcher in launchers
        ):
            return
        barred = {rank for launcher in launchers for rank in launcher.barred}
        ranks = [self._state_of(job_id, rank, barred, now) for rank in range(node_count)]
        members = [launch.members.get(str(index)) for index in range(launch.record.replicas)]
        moved = moves(ranks, [member.newest_step if member else 0 for member in members])
        if moved and not self._training.awaits_last_copy(job_id):
            for old, new in moved.items():
                launcher = self._by_rank.pop(old)
                # The node's former replica cannot return with its state, so no quorum should wait for it.
                launch.dissolved.update(launch.nodes[old].running)
                self._assign(launcher, new, was_spare=True)
                text = f"Moving {launcher.host} from node rank {old} to {new}, to complete a replica"
                self._outbox.log(text, job_id, level=logging.WARNING)

    def _state_of(self, job_id: str, rank: int, barred: set[int], now: float) -> RankState:
        """Classify a node rank for ``moves``, which fills ``VACANT`` ranks with ``IDLE`` nodes."""
        launcher = self._by_rank.get(rank)
        report = self._launches.latest[job_id].nodes.get(rank)
        if self._training.is_training(job_id, rank):
            return RankState.UNAVAILABLE
        # Also wait after a node has left: a replacement may be starting, or the whole job may be stopping.
        silent_s = self._silent_s(rank, now)
        if silent_s >= LAUNCHER_SILENCE_S:
            return RankState.BARRED if rank in barred else RankState.VACANT
        # A launcher whose replica was drained or has failed may remain, to host the lighthouse.
        is_waiting = report is not None and report.running and now - report.reported_at < SILENT_S
        if launcher is None or silent_s >= SILENT_S or not is_waiting:
            return RankState.UNAVAILABLE
        return RankState.PINNED if launcher.is_rank_fixed else RankState.IDLE

    # --- summaries for the answers

    def count(self, now: float) -> Counts:
        """Return the answer's counts. They are cached, because every launcher requests them."""
        if now - self._counted_at >= SILENT_S / 10:
            alive = {
                token: launcher
                for token, launcher in self.launchers.items()
                if now - launcher.heard_at < LAUNCHER_SILENCE_S
            }
            ranked = sum(launcher.rank is not None for launcher in alive.values())
            if now < self._claims_until:
                ranked = max(ranked, 1)  # or a spare would conclude that all other nodes have exited
            has_successor = any(
                launcher.can_take_over for token, launcher in alive.items() if token != self._owner
            )
            self._counted_at = now
            self._counts = Counts(len(alive), ranked, has_successor)
        return self._counts

    def outcome(self, job_id: str, now: float) -> OutcomeView | None:
        """Return how the job has ended, or None if it has not."""
        run = self._runs.get(job_id)
        if run is not None and run.end is not RunEnd.OPEN:
            outcome = JobOutcome.FINISHED if run.end is RunEnd.SUCCEEDED else JobOutcome.FAILED
            return OutcomeView(outcome, is_final=True)
        if (launch := self._launches.latest.get(job_id)) is None:
            return None
        if launch.current_record().is_final:
            return launch.view(now)
        # Spares are barred from the ranks on which the script failed, so they would otherwise wait
        # indefinitely.
        has_failed = self._has_script_failed and not self.count(now).ranked
        return launch.view(now)._replace(outcome=JobOutcome.FAILED) if has_failed else None
