"""The invariants of jobs whose lighthouse can move, in addition to those of ``stress.sim.jobs.invariants``.

``one-lighthouse``: once a lighthouse has formed a quorum, no earlier one forms another.

``one-result``: from then on, no quorum of an earlier lighthouse commits a step, which would give that step a
second result. A step that had already begun is exempt, and so is one standing lease after a frozen holder
wakes. A successor may repeat steps that it cannot reach, which is a rollback (see ``last-copy``).

``increasing-ids``: a successor's epoch and quorum IDs exceed those of all earlier quorums. A node that
arrives after the job has exited begins a new one.

``one-seat``: a lighthouse never confirms a node rank to a launcher after it has given that rank to another,
and two launchers that a lighthouse has answered for some seconds do not run the same node rank.

``own-job``: a launcher on a copy of the directory only visits the job's lighthouse, and starts another job.

``storage-alone``: while only storage has faults, no lighthouse retires or moves, and no worker restarts.

``takeover``: after any ``HostKind`` faults, the job finishes, and every launcher that was part of it exits
with 0, including the spares, unless it was signaled. This requires a launcher that has seen the lease and
outlives the holder. If a fault destroys the main process's result, the job may instead fail. A launcher that
knows that training has finished must then say how to get the model.

If only launchers that are cut off know that a successor repeats steps, ``last-copy`` requires the report once
one of them has reached that successor. A node whose rank a spare has taken need not rejoin in place, but must
still not hold the only copy. If no lighthouse has served for the quorum timeout, a replica may end with the
only copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import cast

import msgspec

from procguard.agent.discovery.hosting import RENEW_S, RENEWALS_MISSED_MAX
from procguard.agent.discovery.replicas import has_finished
from procguard.exit_codes import DONE
from procguard.lighthouse.events import BatchEnded, Effect, Event, MessageReceived, SendMessage, TurnEnded
from procguard.lighthouse.outcome.record import has_succeeded
from procguard.wire.lease_record import LeaseRecord
from procguard.wire.messages import Incarnation, Quorum, QuorumFormed
from procguard.wire.node_list_messages import NodeListAnswer, NodeListRequest, Presence
from stress.sim.jobs.hosted.launcher import DIRECTORY, HostedLauncher
from stress.sim.jobs.invariants import JobInvariants
from stress.sim.jobs.launcher import Launcher, Process
from stress.sim.jobs.plan import STORAGE_KINDS, Fault, HostKind
from stress.sim.jobs.rank import Rank
from stress.sim.jobs.stage import Node
from stress.sim.lighthouse import Lighthouse, WatchedCore

SEAT_S = 3.0
"""The time in which a launcher that gets answers gives up a node rank that it has lost."""


class HostedInvariants(JobInvariants):
    def begin_launch(self, *, must_finish: bool) -> None:
        super().begin_launch(must_finish=must_finish)
        self._has_only_storage_faults = self._is_survivable = True
        self._has_exited = False
        self._explained: set[Launcher] = set()
        """The launchers that have said how to get the model."""
        self._killed: set[Process] = set()
        self._outage_began_at = inf
        self._began_at: dict[Lighthouse, float] = {}
        """When each lighthouse formed its first quorum, in that order."""
        self._formers: dict[int, Lighthouse] = {}
        self._newest_id = self._newest_epoch = 0
        self._thaws_at: dict[Lighthouse, float] = {}
        self._retired: set[WatchedCore] = set()
        self._grants: dict[tuple[WatchedCore, int], list[tuple[str, Incarnation | None]]] = {}
        self._answered: dict[str, tuple[WatchedCore, float, float]] = {}
        """By token: the lighthouse, and the start and the end of an unbroken series of its answers."""
        self._could_succeed_at: dict[str, float] = {}
        self._reached: set[Launcher] = set()
        """The launchers whose reports the current lighthouse has answered."""
        self._owed_reports: dict[Node, str] = {}

    def _launchers(self) -> list[HostedLauncher]:
        return [cast("HostedLauncher", each) for each in self._started if each.is_alive]

    # --- faults

    def fault_begins(self, fault: Fault) -> None:
        self._has_only_storage_faults &= fault.kind in STORAGE_KINDS
        self._is_survivable &= isinstance(fault.kind, HostKind)

    def terminated_by_fault(self, processes: Sequence[Process]) -> None:
        super().terminated_by_fault(processes)
        self._killed.update(processes)
        since = self._clock.now - RENEWALS_MISSED_MAX * RENEW_S / 2
        others = [each for each in self._launchers() if each not in processes]
        self._is_survivable &= any(self._could_succeed_at.get(each.name, -inf) > since for each in others)

    def pauses(self, victims: Sequence[Process], length_s: float) -> None:
        super().pauses(victims, length_s)
        for each in victims:
            if isinstance(each, HostedLauncher) and each.lighthouse is not None and len(victims) > 1:
                self._thaws_at[each.lighthouse] = self._clock.now + length_s

    # --- lighthouses

    def lighthouse_starts(self, owner: HostedLauncher, after_epoch: int) -> None:
        assert owner.lighthouse is not None and owner.lighthouse.core is not None
        is_alone = all(each is owner or not each.lighthouse for each in self._launchers())
        if self._has_exited and is_alone and not after_epoch:
            self._newest_id = self._newest_epoch = 0
        if after_epoch and (epoch := owner.lighthouse.core.epoch) <= self._newest_epoch:
            self._report("increasing-ids", f"{owner.name} starts epoch {epoch} after {self._newest_epoch}")
        if self._has_only_storage_faults and self._began_at:
            self._report("storage-alone", f"{owner.name} starts another lighthouse")

    def lighthouse_acts(
        self, owner: HostedLauncher, core: WatchedCore, event: Event, effects: tuple[Effect, ...]
    ) -> None:
        if core.node_list.is_retired and core not in self._retired:
            self._retired.add(core)
            if owner.lighthouse is self._cluster.lighthouse:
                self.lighthouse_exits()
            if self._has_only_storage_faults and owner.lighthouse in self._began_at:
                self._report("storage-alone", f"the lighthouse of {owner.name} retires")
        for effect in effects:
            message = effect.message if isinstance(effect, SendMessage) else None
            if isinstance(message, QuorumFormed) and isinstance(event, (BatchEnded, TurnEnded)):
                self._formed(owner, message.quorum)
            elif isinstance(message, NodeListAnswer) and isinstance(event, MessageReceived):
                self._answers(core, cast("NodeListRequest", event.message), message)

    def _formed(self, owner: HostedLauncher, quorum: Quorum) -> None:
        lighthouse, quorum_id = owner.lighthouse, quorum.quorum_id
        assert lighthouse is not None
        text = f"the lighthouse of {owner.name} forms {quorum_id}"
        self._began_at.setdefault(lighthouse, self._clock.now)
        if self._formers.setdefault(quorum_id.packed, lighthouse) is not lighthouse:
            self._report("increasing-ids", f"{text}, whose ID is already used")
        elif lighthouse is not next(reversed(self._began_at)):
            self._report("one-lighthouse", f"{text} after its successor has formed a quorum")
        elif quorum_id.packed < self._newest_id:
            self._report("increasing-ids", f"{text} after a quorum of epoch {self._newest_epoch}")
        elif quorum_id.packed > self._newest_id:
            self.line(
                f"{text} of {', '.join(f'{each.replica_id}@{each.step}' for each in quorum.participants)}"
            )
        self._newest_id, self._newest_epoch = quorum_id.packed, quorum_id.epoch
        self._cluster.switch_to(lighthouse)

    def commits(self, rank: Rank, quorum_id: int) -> None:
        if (former := self._formers.get(quorum_id)) is not None:
            later = [at for at in self._began_at.values() if at > self._began_at[former]]
            exempt_until = self._thaws_at.get(former, -inf) + self._cluster.plan.settings.standing_lease_s
            if rank.step_began_at > max(min(later, default=inf), exempt_until):
                self._report(
                    "one-result", f"{rank.label} commits step {rank.step} under a replaced lighthouse"
                )
        super().commits(rank, quorum_id)

    def terminates(self, rank: Rank, why: str) -> None:
        launcher, cluster = cast("HostedLauncher", rank.agent.launcher), self._cluster
        if (attempt := self._attempts.get(rank.attempt)) is not None:
            if launcher.hosting is not None and launcher.hosting.state.rank is None:
                attempt.absent_s = inf
            outage_s = 0.0 if cluster.lighthouse.is_serving else self._clock.now - self._outage_began_at
            attempt.is_terminating |= outage_s >= cluster.plan.quorum_timeout_s
        super().terminates(rank, why)

    # --- rollbacks

    def lighthouse_exits(self) -> None:
        super().lighthouse_exits()
        self._outage_began_at = self._clock.now
        self._reached, self._owed_reports = set(), {}

    def _is_rollback_unknowable(self) -> bool:
        if self._is_step_forgotten and self._witnesses.isdisjoint(self._reached):
            self._owed_reports = dict.fromkeys(self._witnesses, self._unreported)
            return True
        return super()._is_rollback_unknowable()

    def launcher_answered(self, launcher: Launcher, epoch: int) -> None:
        super().launcher_answered(launcher, epoch)
        if (core := self._cluster.lighthouse.core) is not None and core.epoch == epoch:
            self._reached.add(launcher)
            self._unreported = self._owed_reports.pop(launcher, self._unreported)

    def launcher_logged(self, launcher: Launcher, text: str) -> None:
        super().launcher_logged(launcher, text)
        if "Run the command again" in text:
            self._explained.add(launcher)
        if self._warned:
            self._owed_reports.clear()

    # --- launchers

    def _answers(self, core: WatchedCore, request: NodeListRequest, answer: NodeListAnswer) -> None:
        now, token = self._clock.now, request.token
        if request.presence is not Presence.VISITING and request.directory not in ("", DIRECTORY):
            self._report("own-job", f"{token} joins the job from {request.directory}")
        if answer.is_retired or core is not self._cluster.lighthouse.core or request.silent_s > 1.0:
            return
        if request.can_succeed:
            self._could_succeed_at[token] = now
        known, since, until = self._answered.get(token, (None, now, now))
        self._answered[token] = core, since if known is core and now - until < 1.0 else now, now
        if answer.rank is None:
            return
        grants, grant = self._grants.setdefault((core, answer.rank), []), (token, answer.grant)
        if grant in grants[:-1]:
            self._report(
                "one-seat", f"{token} keeps node rank {answer.rank}, which {grants[-1][0]} has taken"
            )
        grants += [] if grant in grants else [grant]
        rivals = [
            each.name
            for each in self._launchers()
            if each.has_rank and each.node_rank == answer.rank and self._is_in_contact(each.name, core)
        ]
        if len(rivals) > 1:
            self._report("one-seat", f"{' and '.join(rivals)} run node rank {answer.rank}")

    def _is_in_contact(self, token: str, core: WatchedCore) -> bool:
        known, since, until = self._answered.get(token, (None, inf, -inf))
        return known is core and until - since > SEAT_S and self._clock.now - until < 1.0

    def rank_starts(self, rank: Rank) -> None:
        super().rank_starts(rank)
        if self._has_only_storage_faults and rank._provenance.is_restart:
            self._report("storage-alone", f"{rank.label} is a restart")

    def launcher_exits(self, launcher: Launcher, code: int) -> None:
        super().launcher_exits(launcher, code)
        hosting = cast("HostedLauncher", launcher).hosting
        self._has_exited |= launcher.lighthouse is self._cluster.lighthouse
        if not self._is_survivable or code == DONE or hosting is None or not hosting.state.has_joined:
            return
        if (
            self._informed
            and self._cluster.plan.shares_launch_id
            and all(each.launch_id != launcher.launch_id for each in self._informed)
        ):
            return  # it arrived after the end, and began another job
        owes_advice = has_finished(hosting.state.outcome) and launcher not in self._explained
        if not launcher.was_signaled and (owes_advice or not self._is_result_lost()):
            self._report("takeover", f"{launcher.name} exits with {code}, at step {self._step}")

    def _is_result_lost(self) -> bool:
        """Return whether a fault has killed a node of the main replica before its success was recorded."""
        ended = [each for each in self._attempts.values() if any(rank.has_completed for rank in each.ranks)]
        mains = [each for each in ended if each.is_main]
        are_hit = all(any(rank.agent.launcher in self._killed for rank in each.ranks) for each in mains)
        return bool(ended and self._killed) and are_hit and not self._is_success_in_lease()

    def _is_success_in_lease(self) -> bool:
        site = cast("HostedLauncher", self._started[0]).site
        records = [msgspec.json.decode(each, type=LeaseRecord) for each in site.files.values() if each]
        return any(each.outcome and has_succeeded(each.outcome.departures) for each in records)
