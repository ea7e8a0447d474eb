"""The rows of the recovery policy, in virtual time."""

from __future__ import annotations

from random import Random

import pytest

from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.options import parse
from procguard.lighthouse.recovery.limits import limit_on_failure
from procguard.lighthouse.recovery.nodes import Cluster
from procguard.lighthouse.recovery.policy import MEMORY_EVIDENCE_S, STANDBY_BLAMED_S, Attempt, decide
from procguard.wire.recovery_messages import AttemptReport, Decision
from procguard.wire.rendezvous_messages import FailureOrigin, NodeHistory
from tests.lighthouse.rendezvous.world import World

START_S = 10.0


class Job:
    """Nodes "a" and "b" train, and have one rank each."""

    def __init__(self, *options, spares=""):
        self.limits = build_plan(parse(["--checkpoint-dir=/run", *options, __file__], {}), {}).restart_limits
        self.names, self.members = f"ab{spares}", "ab"
        self.decision, self.nodes = Decision(), NodeHistory()
        self.restarts = self.step = 0

    def fail(self, trained_s=None, *, rank=None, link=False, is_warm=False, nan_ranks=(), oom_on="", **facts):
        """An attempt with ``trained_s`` has reached a new step."""
        if trained_s is not None:
            self.step += 1
            facts |= {"last_step": self.step, "trained_s": trained_s}
        report = AttemptReport(self.limits, self.decision.pause_s + START_S + (trained_s or 0), **facts)
        reports = dict.fromkeys(self.members, report)
        reports |= {self.members[number]: report._replace(nan_rank=number) for number in nan_ranks}
        reports |= dict.fromkeys(oom_on, report._replace(ran_out_of_memory=True))
        origin = None if rank is None else FailureOrigin(self.members[rank], rank)
        if link:
            origin = FailureOrigin(links=(tuple(self.members),))
        attempt = Attempt(self.decision, reports, self.restarts, not is_warm, is_warm, origin, self.nodes)
        cluster = Cluster({name: name for name in self.names}, self.names, self.members, 2, 2, True)
        self.decision, (chosen, self.nodes) = decide(attempt, cluster)
        joining = [name for name in chosen if name not in self.members]
        self.members = "".join(name if name in chosen else joining.pop() for name in self.members)
        self.restarts += not is_warm
        return self.decision

    def restarts_until_the_end(self, **facts):
        decisions = []
        while not self.decision.ends_job and len(decisions) < 100:
            decisions.append(self.decision)
            self.fail(**facts)
        return decisions


@pytest.mark.parametrize(
    ("trained_s", "earlier_s", "period_s"), [(200, 0, 200), (1, 299, 300), (1e6, 0, 900)]
)
def test_restarts_back_off_for_as_long_as_the_job_has_trained(trained_s, earlier_s, period_s):
    job = Job()
    job.fail(trained_s, earlier_launches_s=earlier_s)
    pauses_s = [decision.pause_s for decision in job.restarts_until_the_end()]
    assert pauses_s[:6] == [0, 5, 10, 20, 40, 60]
    last_began_s = sum(pauses_s) + START_S * (len(pauses_s) - 1)
    assert period_s <= last_began_s <= period_s + START_S


def test_a_new_step_ends_the_incident_and_a_repeated_one_does_not():
    job = Job()
    job.fail(1000)
    assert [job.fail().pause_s, job.fail(last_step=1).pause_s, job.fail(1).pause_s] == [5, 10, 0]


@pytest.mark.parametrize("limit", [1, 3, 5])
def test_an_explicit_limit_on_stalled_restarts_is_exact(limit):
    job = Job(f"--stalled-restarts={limit}", spares="stuvwxyz")
    job.fail(1e6)
    assert len(job.restarts_until_the_end(rank=1)) == limit
    assert not job.nodes.excluded


def test_a_script_that_reports_no_steps_restarts_as_under_torchrun():
    job = Job("--max-restarts=500")
    assert [decision.pause_s for decision in job.restarts_until_the_end()] == [0] * 100


@pytest.mark.parametrize("trained_s", [0, 1000])
def test_only_the_last_attempt_avoids_the_newest_snapshot_and_must_not_be_restarted(trained_s):
    job = Job()
    job.fail(trained_s)
    *earlier, last = job.restarts_until_the_end(has_resumed=True)
    assert last.uses_older_state and limit_on_failure(last, AttemptReport(job.limits), 1)
    for decision in earlier:
        assert not (decision.uses_older_state or limit_on_failure(decision, AttemptReport(job.limits), 1))


@pytest.mark.parametrize("fails_cold", [False, True])
def test_the_standby_is_blamed_only_if_cold_succeeds_and_only_for_a_while(fails_cold):
    job = Job()
    assert not job.fail(100).is_cold
    assert job.fail(is_warm=True).is_cold
    if fails_cold:
        assert job.fail().is_cold
    assert job.fail(100).is_cold != fails_cold
    assert not job.fail(STANDBY_BLAMED_S).is_cold


def test_an_oom_kill_frees_the_memory_for_a_day_and_blames_no_node():
    job = Job(spares="s")
    assert job.fail(100, rank=0, ran_out_of_memory=True).frees_memory and not job.nodes.failures
    assert job.fail(100).frees_memory
    assert not job.fail(MEMORY_EVIDENCE_S).frees_memory


@pytest.mark.parametrize("node", "ab")
def test_an_oom_kill_on_one_node_frees_the_memory_of_all(node):
    assert Job().fail(100, oom_on=node).frees_memory


def test_a_script_that_leaks_memory_gets_its_snapshots_back():
    job = Job()
    assert [job.fail(100, ran_out_of_memory=True).frees_memory for _ in range(4)] == [True] + [False] * 3


def test_even_a_new_job_tries_every_spare_before_it_ends():
    job, used = Job(spares="stuv"), ""
    job.fail(0, rank=1)
    while not job.decision.ends_job:
        used += job.members[1]
        job.fail(rank=1)
    assert used == "bstuv" and not job.nodes.excluded


def test_the_first_failure_on_a_node_is_enough_if_the_job_would_otherwise_end():
    job = Job(spares="s")
    for trained_s in (0, None, None):
        job.fail(trained_s)
    assert not job.fail(rank=1).ends_job and job.members == "as"


@pytest.mark.parametrize(
    ("sources", "members"), [([[1], [1], [1]], "at"), ([[0, 1]], "ab"), ([[]], "ab")], ids=str
)
def test_a_nan_that_no_single_node_explains_is_accepted_without_blame(sources, members):
    job = Job(spares="st")
    job.fail(0, has_nan=True)
    for ranks in sources:
        assert job.decision.retries_nan
        job.fail(has_nan=True, has_repeated_nan=True, nan_ranks=ranks, last_step=1)
    assert not (job.decision.retries_nan or job.decision.ends_job or job.nodes.excluded)
    assert job.members == members


def test_a_nan_is_repeated_only_once_without_a_spare():
    assert not Job().fail(0, has_nan=True).retries_nan


def test_any_sequence_of_failures_without_progress_ends_the_job():
    for random in map(Random, range(100)):
        job = Job(spares="stuv"[: random.randrange(5)])
        job.fail(random.choice([0, 1e6]))
        while not job.decision.ends_job:
            assert job.restarts < 50 and job.decision.reason
            job.fail(
                rank=random.choice([None, 0, 1]),
                link=random.random() < 0.2,
                is_warm=not job.decision.is_cold,
                ran_out_of_memory=random.random() < 0.3,
            )


def test_a_new_lighthouse_continues_the_incident():
    world, limits, pauses_s = World("ab", "2:2"), Job().limits, []
    for report in [AttemptReport(limits, 500.0, 500.0, last_step=9), *[AttemptReport(limits, 10.0)] * 3]:
        world.report("a", failure="exit code 1")
        world.rejoin(attempt=report)
        pauses_s.append(world.run.round.decision.pause_s)
        world.take_over()
    assert pauses_s == [0, 5, 10, 20]


def test_a_node_that_was_replaced_in_an_outage_returns_if_the_only_spare_is_bad():
    job, used = Job(spares="s"), ""
    job.fail(1000, rank=1)
    for _ in range(3):
        job.fail(rank=1)
        used += job.members[1]
    assert used == "ssb" and not job.decision.ends_job


def test_an_explicit_limit_on_stalled_restarts_also_holds_after_a_relaunch():
    job = Job("--stalled-restarts=1")
    job.fail(earlier_launches_s=1000)
    assert len(job.restarts_until_the_end(earlier_launches_s=1000)) == 1
