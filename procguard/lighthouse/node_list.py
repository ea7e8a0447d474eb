"""Tracks the launchers of an embedded lighthouse, assigns their ranks, and enforces the lease. Does no I/O.

A *launcher* is the ``procguard-run`` process of one node, identified by a *token*. A lighthouse is *embedded*
if a launcher, its *owner*, has started it. Every launcher repeats a ``NodeListRequest``, which ``Core``
passes to ``NodeList.request``. ``agent.discovery.hosting`` is the launchers' side.

**Ranks.** A launcher *claims* the node rank that it has or wants. One without a rank is a *spare*, which gets
a rank that is vacant or whose launcher is silent. Each assignment has an increasing ID, its *grant*, which
settles conflicting claims. Without spares, idle nodes *regroup*: they change ranks to complete a replica.

**The lease** is the owner's right to host the lighthouse, which it renews in shared storage. Once the lease
lapses, a launcher that is out of contact may *take over* by starting another lighthouse. This lighthouse
*retires* when that may have happened. This fence is here and not in the owner, so that it also holds while
the owner is frozen.

**Other jobs.** Two jobs may use the same address and settings by accident. Their launchers are then told
apart by their commands, in ``_may_be_of_other_job``.

A job with replicas has a ``Launch``, whose ``members`` are its replicas, whose ``holders`` are those of the
last quorum, and whose ``nodes`` list the replicas that each node rank runs. A ``Run`` is the rendezvous of
one world.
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
from procguard.lighthouse.outcome.launch import LAUNCHER_SILENCE_S, MAIN_SILENCE_S
from procguard.lighthouse.outcome.launches import Launches
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX, deciders, has_succeeded
from procguard.lighthouse.regrouping import RankState, moves
from procguard.lighthouse.rendezvous.run import Run
from procguard.wire.messages import Drain, Incarnation, OperatorAnswer, OperatorResult, clipped
from procguard.wire.node_list_messages import LeaseUpdate, NodeListAnswer, NodeListRequest, Presence
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.rendezvous_messages import RunEnd

SILENT_S = 3.0
"""A launcher that is out of contact for this long may be about to take over."""
RENEWALS_REMEMBERED = 60
"""A silent launcher is forgotten after this many lease renewals. By then, it is not allowed to take over."""
CLAIMS_S = 5.0
"""After a restart or a stall, the time that launchers get to claim their ranks before spares take them."""
DOUBT_S = 10.0
"""How long a launcher with another command than the owner's waits for signs that it is of another job."""
REGROUP_S = 1.0
"""The interval between attempts to regroup, each of which visits all launchers."""
SAVER_SILENCE_S = MAIN_SILENCE_S - 10.0
"""A silent node may still be saving the model, so a spare replaces it only just before the job would fail."""
FIRST_REPLICA = "0"
"""The only replica that has the main process if it restarts after training."""
OTHER_JOB = "another job, with another command, uses this address and port"
_PREDECESSOR = ""
"""The token that stands for all launchers that only an earlier lighthouse has known."""


@dataclass
class _Launcher:
    """A launcher's last request, and its place in the job."""

    heard_at: float
    heard_number: int
    """The lease number at ``heard_at``."""
    host: str = ""
    command: str = ""
    step: int = 0
    can_succeed: bool = False
    """Whether the launcher would take over if this lighthouse were lost."""
    is_rank_fixed: bool = False
    rank: int | None = None
    grant: Incarnation | None = None
    was_spare: bool = False
    """Whether this lighthouse has chosen the launcher's rank."""
    barred: set[int] = field(default_factory=set)
    """The ranks on which the script failed while this launcher was a spare."""


class _Counts(NamedTuple):
    """A summary of the responsive launchers. ``NodeListAnswer`` describes the fields."""

    present: int = 0
    ranked: int = 0
    has_successor: bool = False


class NodeList:
    """The launchers of the owner's job.

    Attributes:
        lease_until: the time from which the lighthouse must call ``retire_if_replaceable`` before each event.
        lease: the owner's last update.
    """

    def __init__(
        self,
        options: LighthouseOptions,
        launches: Launches,
        runs: Mapping[str, Run],
        ids: IdSequence,
        outbox: Outbox,
        now: float,
    ) -> None:
        # A successor whose owner freezes before its first update must not stay unfenced.
        self.lease_until = now + CLAIMS_S if options.restarted and options.owner else inf
        self.is_retired = False
        self.lease: LeaseUpdate | None = None
        self._owner = options.owner
        self._launch = options.launch
        self._launches = launches
        self._runs = runs
        self._ids = ids
        self._outbox = outbox
        # After a takeover, unknown launchers may be out of contact. One silent entry makes the fence count
        # them.
        self._launchers = {_PREDECESSOR: _Launcher(-inf, 0)} if options.restarted else {}
        self._claims_until = now + CLAIMS_S if options.restarted else now
        """Until this time, no launcher gets a rank that a silent one may still claim."""
        self._by_rank: dict[int, _Launcher] = {}
        self._left_at: dict[int, float] = {}
        """When a launcher last gave up each rank."""
        self._began_at = now
        self._regroup_at = now
        self._other_commands: set[str] = set()
        """The commands of other jobs that have tried to use the owner's port."""
        self._doubted_since: dict[str, float] = {}
        """When each launcher with another command than the owner's first asked to join, by token."""
        self._directory = ""
        """The first checkpoint directory that a launcher has reported, which is passed on to all."""
        self._stop_request = ""
        self._lease_number = 0
        """The number of the lease's latest renewal, or 0 before the owner's first update."""
        self._grant_count = 0
        self._is_lease_lost = False
        self._has_failure = False
        self._counted_at = -inf
        self._counts = _Counts()

    # --- the lease

    def update_lease(self, peer: bytes, update: LeaseUpdate, now: float) -> None:
        """Record the owner's report that it has renewed or lost the lease."""
        if update.owner != self._owner:
            return
        self.lease = update
        # A successor's lease numbers do not start at 0, which must not make its launchers look long silent.
        if not self._lease_number:
            for launcher in self._launchers.values():
                launcher.heard_number = update.number
        self._lease_number = max(self._lease_number, update.number)
        self._is_lease_lost |= update.is_lost
        valid_until = inf if update.valid_until is None else update.valid_until
        self.lease_until = -inf if self._is_lease_lost else valid_until
        if now < self.lease_until:
            for token, launcher in list(self._launchers.items()):
                if launcher.rank is None and self._is_forgotten(launcher):
                    del self._launchers[token]

    def retire_if_replaceable(self, now: float) -> bool:
        """Retire if another launcher may have taken over, and return whether this lighthouse is retired.

        Call this while the lease has lapsed. A lapse alone is harmless if all launchers are in contact.
        """
        if self._is_lease_lost or any(
            token != self._owner and now - launcher.heard_at >= SILENT_S and not self._is_forgotten(launcher)
            for token, launcher in self._launchers.items()
        ):
            self.is_retired = True
            self.lease_until = -inf
            self._outbox.log("Retiring, because another node may host the job now", level=logging.WARNING)
        return self.is_retired

    def stalled(self, gap_s: float, now: float) -> None:
        """Give the launchers time to report again, after the lighthouse itself was stalled for ``gap_s``."""
        if gap_s >= SILENT_S:
            self._claims_until = now + CLAIMS_S

    def _is_forgotten(self, launcher: _Launcher) -> bool:
        return self._lease_number - launcher.heard_number > RENEWALS_REMEMBERED

    def stop_all(self, peer: bytes, drain: Drain, operator: str) -> None:
        """Record an operator's request to stop all launchers. Each receives it with its next answer."""
        self._stop_request = clipped(f"{operator}: {drain.reason}" if drain.reason else operator)
        self._outbox.send(peer, OperatorAnswer(drain.replica_id, drain.incarnation, OperatorResult.DONE))

    # --- ranks

    def request(self, peer: bytes, request: NodeListRequest, now: float) -> None:
        """Answer a launcher with its rank and the job's state. A *visiting* launcher does not join."""
        answer = NodeListAnswer(self._ids.epoch, self._owner, self._launch, self.is_retired)
        owner = self._launchers.get(self._owner)
        # ``launch`` holds the settings that all launchers of one job share. ``command`` may differ among
        # them.
        if self._owner and request.launch == self._launch:
            if request.presence is Presence.VISITING and request.rank == 0 and owner:
                # A job has only one node 0, so a second one with another command is of another job.
                self._other_commands |= {request.command} - {owner.command}
            if (
                request.presence is Presence.PRESENT
                and not self.is_retired
                and self._may_be_of_other_job(request, now)
            ):
                self._remove(request, now)
                problem = OTHER_JOB if owner else "the lighthouse is starting"
                answer = answer._replace(problem=problem, is_other_job=owner is not None)
            else:
                self._directory = self._directory or request.directory
                if not self.is_retired and request.presence is not Presence.VISITING:
                    answer = self._admit(answer._replace(stop_request=self._stop_request), request, now)
                answer = answer._replace(directory=self._directory, lease_number=self._lease_number)
        if owner is not None and request.token == self._owner:
            self._stop_request = self._stop_request or request.stop_request
            answer = self._with_hosts(answer, now) if request.node_count else answer
        present, ranked, has_successor = self._count(now)
        outcome = self._outcome(request.job_id, now)
        self._outbox.send(
            peer,
            answer._replace(present=present, ranked=ranked, has_successor=has_successor, outcome=outcome),
        )

    def _with_hosts(self, answer: NodeListAnswer, now: float) -> NodeListAnswer:
        alive = [launcher for launcher in self._launchers.values() if now - launcher.heard_at < SILENT_S]
        alive.sort(key=lambda launcher: launcher.rank or 0)
        return answer._replace(
            nodes=tuple(launcher.host for launcher in alive if launcher.rank is not None),
            spares=tuple(launcher.host for launcher in alive if launcher.rank is None),
        )

    def _may_be_of_other_job(self, request: NodeListRequest, now: float) -> bool:
        """Return whether the launcher may be of another job with the same address and settings.

        A job may run different commands on its nodes. But it has one node 0, and needs no other command if
        the owner's already fills it.
        """
        owner = self._launchers.get(self._owner)
        if request.command in self._other_commands and request.token in self._doubted_since:
            return True
        # ``unnamed_nodes`` is the job's maximum size if only the command identifies the job, and otherwise 0.
        if not request.unnamed_nodes or request.token == self._owner or request.token in self._launchers:
            return False
        if owner is None:
            return True
        if request.command == owner.command:
            return False
        with_owner_command = sum(
            launcher.command == owner.command and now - launcher.heard_at < SILENT_S
            for launcher in self._launchers.values()
        )
        if request.command in self._other_commands or with_owner_command >= request.unnamed_nodes:
            return True
        drop_oldest(self._doubted_since, GROUPS_KEPT_MAX)
        return now - self._doubted_since.setdefault(request.token, now) < DOUBT_S

    def _admit(self, answer: NodeListAnswer, request: NodeListRequest, now: float) -> NodeListAnswer:
        """Add, update or remove a launcher of this job, and return ``answer`` with its rank."""
        if request.presence is not Presence.PRESENT:
            self._remove(request, now)
            return answer
        launcher = self._launchers.get(request.token)
        if launcher is None:
            if len(self._launchers) >= GROUPS_KEPT_MAX:
                return answer._replace(problem=f"the job has {GROUPS_KEPT_MAX} nodes, which is the limit")
            launcher = _Launcher(now, self._lease_number)
            self._launchers[request.token] = launcher
            self._counted_at = -inf
        self._ids.observe(request.epoch, request.host)
        launcher.host = request.host
        launcher.command = request.command
        launcher.step = request.step
        # A launcher that gets no answers may take over, even though its requests arrive.
        launcher.heard_at = now - request.silent_s
        launcher.heard_number = self._lease_number
        launcher.can_succeed = request.can_succeed
        launcher.is_rank_fixed = request.is_rank_fixed
        problem = ""
        # A ``node_count`` of 0 means that the rendezvous assigns the ranks, so this list has none for a
        # spare.
        if launcher.rank is None and request.rank is not None:
            problem = self._claim(launcher, request.rank, request.grant, request.job_id, now)
        elif launcher.rank is None and request.node_count and not self._outcome(request.job_id, now):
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

    def _claim(
        self, launcher: _Launcher, rank: int, grant: Incarnation | None, job_id: str, now: float
    ) -> str:
        """Give the launcher the rank that it requests. Return why that is impossible, or "" on success.

        Between two launchers, the later grant normally wins. A launcher without a grant is new, and replaces
        only a silent one. A launcher's ``step`` is nonzero while a whole replica trains on its node.
        """
        other = self._by_rank.get(rank)
        # A grant is a pair of epoch and count, so those of a later lighthouse sort higher. ``unset`` is
        # lowest.
        unset = Incarnation(0, 0)
        if (
            other is not None
            and other.was_spare
            and grant
            and (self._is_ahead(job_id, launcher) or not self._has_trained(job_id, other))
        ):
            grant = None  # a returning node may have the only state, so it gets a newer grant than the spare
        elif other is not None:
            is_replaced = grant is None and now - other.heard_at >= SILENT_S and now >= self._claims_until
            # A lighthouse that was cut off may have given the rank of a running replica to a spare.
            is_running = other.step and now - other.heard_at < SILENT_S and not self._outcome(job_id, now)
            would_lose_state = is_running and not (launcher.step or launcher.is_rank_fixed)
            if would_lose_state or (not is_replaced and (grant or unset) <= (other.grant or unset)):
                return clipped(f"node rank {rank} is already used by {other.host}")
        self._assign(launcher, rank, grant)
        return ""

    def _assign_spare(self, launcher: _Launcher, request: NodeListRequest, now: float) -> None:
        """Give a spare the lowest rank that is free for it, if there is one."""
        if now < self._claims_until or now - launcher.heard_at >= SILENT_S:
            return
        for rank in range(min(request.node_count, GROUPS_KEPT_MAX)):
            other = self._by_rank.get(rank)
            is_free = other is None or (
                now - other.heard_at >= LAUNCHER_SILENCE_S and not self._is_training(request.job_id, rank)
            )
            if is_free and rank not in launcher.barred:
                if not self._awaits_last_copy(request.job_id):
                    self._assign(launcher, rank, None, was_spare=True)
                return

    def _assign_to_save(self, launcher: _Launcher, request: NodeListRequest, now: float) -> None:
        """Replace a node that was lost after training, so that its replica saves the model again."""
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
                self._assign(launcher, rank, None)
                return

    def _silent_s(self, rank: int, now: float) -> float:
        launcher = self._by_rank.get(rank)
        return now - (launcher.heard_at if launcher else self._left_at.get(rank, self._began_at))

    def _regroup(self, job_id: str, node_count: int, now: float) -> None:
        """Move the idle nodes of incomplete replicas, if they can complete one and no spare is about to."""
        launch = self._launches.latest.get(job_id)
        # Regrouping needs several replicas that each span several nodes.
        if launch is None or not 1 < launch.record.replicas < node_count or self._outcome(job_id, now):
            return
        launchers = self._launchers.values()
        if any(
            launcher.rank is None and not launcher.is_rank_fixed and now - launcher.heard_at < SILENT_S
            for launcher in launchers
        ):
            return
        barred = {rank for launcher in launchers for rank in launcher.barred}
        ranks = [self._state_of(job_id, rank, barred, now) for rank in range(node_count)]
        members = [launch.members.get(str(index)) for index in range(launch.record.replicas)]
        moved = moves(ranks, [member.newest_step if member else 0 for member in members])
        if moved and not self._awaits_last_copy(job_id):
            for old, new in moved.items():
                launcher = self._by_rank.pop(old)
                # The node's former replica cannot return with its state, so no quorum should wait for it.
                launch.dissolved.update(launch.nodes[old].running)
                self._assign(launcher, new, None, was_spare=True)
                text = f"Moving {launcher.host} from node rank {old} to {new}, to complete a replica"
                self._outbox.log(text, job_id, level=logging.WARNING)

    def _state_of(self, job_id: str, rank: int, barred: set[int], now: float) -> RankState:
        """Classify a node rank for ``moves``, which fills ``VACANT`` ranks with ``IDLE`` nodes."""
        launcher = self._by_rank.get(rank)
        report = self._launches.latest[job_id].nodes.get(rank)
        if self._is_training(job_id, rank):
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

    def _is_training(self, job_id: str, rank: int) -> bool:
        """Return whether a node's replicas are alive, which they can be while their launcher is stopped."""
        launch = self._launches.latest.get(job_id)
        if launch is None or rank not in launch.nodes:
            return False
        return any(
            name in launch.members and launch.members[name].live for name in launch.nodes[rank].running
        )

    def _is_ahead(self, job_id: str, launcher: _Launcher) -> bool:
        """Return whether the job has gone back to a state that is still older than the launcher's."""
        launch = self._launches.latest.get(job_id)
        if launch is None or launch.previous_phase:  # the launcher's step may be of that phase
            return False
        record = launch.current_record()
        # Replicas report a commit at different times, so a lead of one step proves nothing.
        return not record.is_final and launcher.step > record.step + 1

    def _has_trained(self, job_id: str, launcher: _Launcher) -> bool:
        """Return whether a worker on the launcher's host was in the last quorum."""
        launch = self._launches.latest.get(job_id)
        slots = (
            [slot for holder in launch.holders.values() for slot in holder.slots.values()] if launch else []
        )
        return any(slot.process.host == launcher.host for slot in slots)

    def _awaits_last_copy(self, job_id: str) -> bool:
        """Return whether a rendezvous waits for a silent node, because its replica has the only state.

        A spare could not train before that wait ends, and would make the node stop its workers if it returns.
        """
        launch = self._launches.latest.get(job_id)
        rounds = [run.round for run in self._runs.values() if run.round and not run.cancel_reason]
        replicas = {node.offer.replica for latest in rounds for node in latest.nodes}
        if launch is None:
            return False
        for replica in replicas:
            if replica is None or replica.job_id != job_id:
                continue
            member = launch.members.get(replica.group)
            if member and not (member.live and member.complete) and launch.may_lose_state_without(member):
                return True
        return False

    def _assign(
        self, launcher: _Launcher, rank: int, grant: Incarnation | None, *, was_spare: bool = False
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

    def _remove(self, request: NodeListRequest, now: float) -> None:
        launcher = self._launchers.pop(request.token, None)
        self._counted_at = -inf
        if launcher is not None and launcher.rank is not None:
            del self._by_rank[launcher.rank]
            drop_oldest(self._left_at, GROUPS_KEPT_MAX)
            self._left_at[launcher.rank] = now
            if request.presence is Presence.FAILED and not request.is_rank_fixed:
                self._has_failure = True
                for other in self._launchers.values():
                    # The script would fail on a spare too. Only a launcher that starts later may take this
                    # rank.
                    other.barred.add(launcher.rank)

    def _count(self, now: float) -> _Counts:
        """Return the answer's counts. They are cached, because every launcher requests them."""
        if now - self._counted_at >= SILENT_S / 10:
            alive = {
                token: launcher
                for token, launcher in self._launchers.items()
                if now - launcher.heard_at < LAUNCHER_SILENCE_S
            }
            ranked = sum(launcher.rank is not None for launcher in alive.values())
            if now < self._claims_until:
                ranked = max(ranked, 1)  # or a spare would conclude that all other nodes have exited
            has_successor = any(
                launcher.can_succeed for token, launcher in alive.items() if token != self._owner
            )
            self._counted_at = now
            self._counts = _Counts(len(alive), ranked, has_successor)
        return self._counts

    def _outcome(self, job_id: str, now: float) -> OutcomeView | None:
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
        has_failed = self._has_failure and not self._count(now).ranked
        return launch.view(now)._replace(outcome=JobOutcome.FAILED) if has_failed else None
