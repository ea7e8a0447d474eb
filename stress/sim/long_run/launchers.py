"""Runs a job on a ``Site``, under ProcGuard's policy or torchrun's."""

from __future__ import annotations

from dataclasses import dataclass

from procguard.agent.plan import MAX_RESTARTS, JobPlan
from procguard.lighthouse.recovery.limits import limit_on_failure
from procguard.lighthouse.recovery.nodes import Cluster
from procguard.lighthouse.recovery.policy import Attempt, decide
from procguard.wire.recovery_messages import AttemptReport, Decision
from procguard.wire.rendezvous_messages import FailureOrigin, NodeHistory
from stress.sim.long_run import assumptions as assumed
from stress.sim.long_run.assumptions import NODES, Kind
from stress.sim.long_run.site import Ending, Site

DEFAULTS = JobPlan(
    NODES, NODES, 1, max_restarts=MAX_RESTARTS, resets_restarts=True, has_default_stalled_restarts=True
)
STEP_S = assumed.STEP_S * (1 + assumed.SNAPSHOT_OVERHEAD)


@dataclass
class Result:
    step: int = 0
    restarts: int = 0
    interventions: int = 0
    stopped_after_s: float | None = None
    """The time from the first failure at the script's bug until the job ended."""
    healthy_excluded: int = 0
    """The nodes that were excluded at that end, although neither they nor their links ever had a fault."""

    @property
    def goodput(self) -> float:
        return self.step * assumed.STEP_S / assumed.LENGTH_S


def run_torchrun(site: Site) -> Result:
    """With unlimited restarts, on the same nodes unless one is lost. A person handles everything else."""
    result = Result()
    while True:
        ending = site.run(result.step, assumed.COLD_START_S, assumed.STEP_S)
        result.step += ending.steps
        if site.is_over:
            return result
        result.step -= result.step % assumed.CHECKPOINT_STEPS
        result.restarts += 1
        is_stuck = len(site.live) < NODES or not site.defects.keys().isdisjoint(site.members)
        if is_stuck or ending.kind is Kind.NAN:
            result.interventions += 1
            site.call_person()
        site.fill_gaps()


class ProcGuardJob:
    """Stands in for the launchers: it reports each attempt to the real policy, and follows the decision."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._result = Result()
        self._bug_seen_at: float | None = None
        self._launch()

    def _launch(self) -> None:
        self._decision = Decision(is_cold=True)
        self._nodes = NodeHistory()
        self._restart_count = 0
        self._earlier_launches_s = self._result.step * STEP_S
        self._nan_step: int | None = None

    def run(self) -> Result:
        site, result = self._site, self._result
        while True:
            began_at = site.now
            start_s = assumed.COLD_START_S if self._decision.is_cold else assumed.WARM_START_S
            ending = site.run(result.step, self._decision.pause_s + start_s, STEP_S)
            result.step += ending.steps
            if site.is_over:
                return result
            if ending.kind is Kind.BUG:
                self._bug_seen_at = self._bug_seen_at or site.now
            recovers = self._recover(ending, site.now - began_at)
            if self._decision.ends_job and self._bug_seen_at is not None:
                result.stopped_after_s = site.now - self._bug_seen_at
                result.healthy_excluded = sum(
                    name not in site.ever_faulty for name, _ in self._nodes.excluded
                )
                return result
            result.restarts += 1
            result.step -= result.step % assumed.SNAPSHOT_STEPS
            if ending.kind is Kind.NAN:
                self._nan_step = result.step
            if self._decision.uses_older_state:
                result.step = max(0, result.step - assumed.SNAPSHOT_STEPS)
            if not recovers:
                result.interventions += 1
                site.call_person()
                self._launch()

    def _recover(self, ending: Ending, ran_s: float) -> bool:
        """Return False if the job ends, hangs without a restart, lacks nodes, or keeps training on NaN."""
        site, report = self._site, self._report(ending, ran_s)
        is_on_trial = not self._decision.is_cold and report.last_step is None
        has_failed_warm = is_on_trial and ending.kind not in (Kind.HOST, Kind.LINK)
        keeps_running = ending.kind in (Kind.HANG, Kind.LINK, Kind.NAN) and not is_on_trial
        if keeps_running and limit_on_failure(self._decision, report, self._restart_count):
            return False
        if len(site.live) < NODES or (report.has_repeated_nan and not self._decision.retries_nan):
            return False

        hosts = {name: name for name in site.live}
        members = [name for name in site.members if name in hosts]
        reports = dict.fromkeys(members, report)
        if report.has_repeated_nan and ending.rank is not None:
            reports[site.members[ending.rank]] = report._replace(nan_rank=ending.rank)
        attempt = Attempt(
            self._decision,
            reports,
            self._restart_count,
            has_failed=ending.kind is not Kind.HOST and not has_failed_warm,
            has_failed_warm=has_failed_warm,
            origin=self._origin(ending),
            node_history=self._nodes,
        )
        self._decision, placement = decide(attempt, Cluster(hosts, site.live, members, NODES, NODES, True))
        self._nodes = placement.history
        if attempt.has_failed:
            self._restart_count += 1
        site.use([*placement.nodes])
        for exclusion in self._nodes.excluded:
            site.request_repair(exclusion.node)
        return not self._decision.ends_job

    def _report(self, ending: Ending, ran_s: float) -> AttemptReport:
        step, has_nan = self._result.step, ending.kind is Kind.NAN
        return AttemptReport(
            DEFAULTS.restart_limits,
            ran_s=ran_s,
            trained_s=ending.steps * STEP_S,
            earlier_launches_s=self._earlier_launches_s,
            last_step=step if ending.steps or has_nan else None,
            has_resumed=True,
            has_nan=has_nan,
            has_repeated_nan=has_nan and step == self._nan_step,
        )

    def _origin(self, ending: Ending) -> FailureOrigin | None:
        members = self._site.members
        if ending.rank is None or ending.kind is Kind.NAN:
            return None
        if ending.kind is not Kind.LINK:
            return FailureOrigin(members[ending.rank], ending.rank)
        link = members[ending.rank], members[(ending.rank + 1) % NODES]
        self._site.ever_faulty.update(link)
        return FailureOrigin(links=(link,))
