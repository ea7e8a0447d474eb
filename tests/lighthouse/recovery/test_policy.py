"""The rows of the recovery policy, in virtual time."""

from __future__ import annotations

import re
from random import Random

import pytest

from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.options import parse
from procguard.lighthouse.recovery.limits import PAUSE_S_MIN, limit_on_failure, time_left_s
from procguard.lighthouse.recovery.nodes import Cluster
from procguard.lighthouse.recovery.policy import MEMORY_EVIDENCE_S, STANDBY_BLAMED_S, Attempt, decide
from procguard.wire.recovery_messages import AttemptReport, Decision, RestartLimits
from procguard.wire.rendezvous_messages import FailureOrigin, NodeHistory
from tests.lighthouse.rendezvous.world import World

START_S = 10.0


class Job:
    """Nodes "a" and "b" train, and have one rank each."""

    def __init__(self, *options, spares="", is_shared=True):
        self.is_shared = is_shared
        self.limits = build_plan(parse(["--checkpoint-dir=/run", *options, __file__], {}), {}).restart_limits
        self.names, self.members = f"ab{spares}", "ab"
        self.decision, self.nodes = Decision(), NodeHistory()
        self.restarts = self.step = 0

    def fail(self, trained_s=None, *, rank=None, link=False, is_warm=False, nan_ranks=(), oom_on="", **facts):
        """An attempt with ``trained_s`` has reached a new step. The nodes take turns to report facts."""
        if trained_s is not None:
            self.step += 1
            facts |= {"last_step": self.step, "trained_s": trained_s}
        report = AttemptReport(self.limits, self.decision.pause_s + START_S + (trained_s or 0), **facts)
        reports = dict.fromkeys(self.members, AttemptReport(self.limits))
        reports[self.members[self.restarts % 2]] = report
        reports |= {self.members[number]: report._replace(nan_rank=number) for number in nan_ranks}
        reports |= dict.fromkeys(oom_on, report._replace(ran_out_of_memory=True))
        origin = None if rank is None else FailureOrigin(self.members[rank], rank)
        if link:
            origin = FailureOrigin(links=(tuple(self.members),))
        attempt = Attempt(self.decision, reports, self.restarts, not is_warm, is_warm, origin, self.nodes)
        attempt = attempt._replace(is_decision_shared=self.is_shared)
        cluster = Cluster({name: name for name in self.names}, self.names, self.members, 2, 2, True)
        self.decision, (chosen, self.nodes) = decide(attempt, cluster)
        assert "None" not in f"{self.decision.reason} {self.nodes.actions}"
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


@pytest.mark.parametrize(("spares", "is_awaited"), [("", True), ("s", False)])
def test_even_a_new_job_retries_for_15_minutes_if_it_cannot_avoid_a_broken_link(spares, is_awaited):
    job = Job(spares=spares)
    job.fail(1, link=True)
    pauses_s = [decision.pause_s for decision in job.restarts_until_the_end()]
    last_began_s = sum(pauses_s) + START_S * (len(pauses_s) - 1)
    assert (last_began_s >= 900) == is_awaited and job.decision.ends_job


def test_the_retry_period_of_a_broken_link_ends_with_the_next_new_step():
    job = Job()
    job.fail(1, link=True)
    job.fail(1)
    assert len(job.restarts_until_the_end()) == 3


def test_a_pause_is_explained_by_the_failures_and_the_time_that_is_left():
    job = Job()
    job.fail(50)
    decision = job.fail()
    assert [float(number) for number in re.findall(r"[\d.]+", decision.reason)] == [5, 2, 40]


@pytest.mark.parametrize(("left_s", "is_last"), [(PAUSE_S_MIN, False), (PAUSE_S_MIN / 2, True)])
def test_an_attempt_is_the_last_only_if_no_pause_fits_between_its_start_and_the_periods_end(left_s, is_last):
    job = Job()
    job.fail(100)
    last = job.restarts_until_the_end()[-1]
    earlier = last._replace(pause_s=time_left_s(last.history) - left_s)
    assert bool(limit_on_failure(earlier, AttemptReport(job.limits), 1)) == is_last


def test_a_new_step_ends_the_incident_and_a_repeated_one_does_not():
    job = Job()
    job.fail(1000)
    assert [job.fail().pause_s, job.fail(last_step=1).pause_s, job.fail(1).pause_s] == [5, 10, 0]


@pytest.mark.parametrize("limit", [1, 3, 5])
def test_an_explicit_limit_on_stalled_restarts_is_exact(limit):
    job = Job(f"--stalled-restarts={limit}", spares="stuvwxyz")
    job.fail(1e6)
    assert len(job.restarts_until_the_end(rank=1)) == limit
    assert not job.nodes.excluded and "--stalled-restarts" in job.decision.reason
    assert job.decision.history.highest_step == 1
    assert re.findall(r"\d+", job.decision.reason) == [str(limit), "1"]


@pytest.mark.parametrize("options", [[], ["--stalled-restarts=1"]])
def test_a_script_that_reports_no_steps_restarts_as_under_torchrun(options):
    job = Job("--max-restarts=500", *options)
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
    assert job.decision.is_escalation != fails_cold
    assert job.fail(STANDBY_BLAMED_S - 100.5 - 2 * START_S).is_cold != fails_cold
    assert not job.decision.is_escalation
    assert not job.fail(0).is_cold


def test_a_cold_retry_blames_the_standby_only_if_nothing_else_has_changed():
    assert not Job().fail(is_warm=True, oom_on="a").is_cold_retry
    attempt = Attempt(Decision(), {}, has_failed_warm=True)
    assert not decide(attempt, Cluster({"a": "a", "s": "s"}, "as", "a", 2, 2)).decision.is_cold_retry
    job = Job()
    assert job.fail(is_warm=True).is_cold_retry
    assert not job.fail(STANDBY_BLAMED_S).is_cold


def test_an_oom_kill_frees_the_memory_for_a_day_and_blames_no_node():
    job = Job(spares="s")
    assert job.fail(100, rank=0, ran_out_of_memory=True).frees_memory and not job.nodes.failures
    assert job.decision.is_escalation
    assert job.fail(MEMORY_EVIDENCE_S - START_S - 0.5).frees_memory and not job.decision.is_escalation
    assert not job.fail(0).frees_memory and job.decision.is_escalation


@pytest.mark.parametrize("node", "ab")
def test_an_oom_kill_on_one_node_frees_the_memory_of_all(node):
    assert Job().fail(100, oom_on=node).frees_memory


def test_a_script_that_leaks_memory_gets_its_snapshots_back():
    job = Job()
    assert [job.fail(100, ran_out_of_memory=True).frees_memory for _ in range(4)] == [True] + [False] * 3
    assert job.fail(MEMORY_EVIDENCE_S, ran_out_of_memory=True).frees_memory


def test_snapshots_that_return_after_a_day_have_another_reason_than_those_that_did_not_help():
    after_a_day = Job()
    leaking = Job()
    for job in (after_a_day, leaking):
        job.fail(100, ran_out_of_memory=True)
    decisions = after_a_day.fail(MEMORY_EVIDENCE_S), leaking.fail(100, ran_out_of_memory=True)
    assert not any(decision.frees_memory for decision in decisions)
    assert decisions[0].reason != decisions[1].reason


def test_a_leaking_script_loses_its_snapshots_once_more_before_the_job_ends():
    job = Job()
    for _ in range(2):
        job.fail(0, oom_on="a")
    decisions = job.restarts_until_the_end(oom_on="a")
    assert [decision.frees_memory for decision in decisions] == [False, False, True]


def test_freeing_the_memory_is_worth_one_attempt_beyond_the_limit():
    job = Job()
    for trained_s in (0, None, None):
        job.fail(trained_s)
    assert job.fail(oom_on="a").frees_memory and job.fail().ends_job


def test_nodes_that_do_not_share_the_decision_keep_their_buffers_and_repeat_no_nan():
    job = Job(spares="s", is_shared=False)
    assert not job.fail(100, rank=0, oom_on="a").frees_memory and job.nodes.failures == ("a",)
    assert not job.fail(100, has_nan=True).retries_nan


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


def test_a_nan_is_repeated_without_a_pause_and_despite_other_failures():
    job = Job(spares="s")
    job.fail(1000)
    assert job.fail(has_nan=True, last_step=1).pause_s == 0
    assert job.fail().retries_nan


@pytest.mark.parametrize(("options", "stalled"), [([], 0), (["--stalled-restarts=1"], 1)])
def test_a_repeated_nan_counts_only_toward_an_explicit_limit(options, stalled):
    job = Job(*options, spares="s")
    job.fail(0, has_nan=True)
    decision = job.fail(has_nan=True, has_repeated_nan=True, nan_ranks=[1], last_step=1)
    assert decision.history.incident.stalled_restarts == stalled and not decision.ends_job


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


def test_restarts_without_a_step_are_limited_and_even_a_repeated_step_renews_them():
    job = Job()
    job.limits = RestartLimits(stepless=4)
    job.fail(0)
    job.fail(has_resumed=True)
    job.fail(last_step=1)
    assert job.decision.history.incident.failed_resumes == 0
    assert len(job.restarts_until_the_end()) == 4
    assert "4" in job.decision.reason and "--max-restarts" in job.decision.reason


@pytest.mark.parametrize("progress", [{"trained_s": 0}, {"has_timers": True, "has_renewed_timer": True}])
def test_a_renewed_timer_is_progress_like_a_new_step(progress):
    job = Job("--stalled-restarts=2", "--max-restarts=500")
    for _ in range(3):
        assert not (job.fail(**progress).ends_job or job.fail().ends_job)
    assert limit_on_failure(job.decision, AttemptReport(job.limits), job.restarts) == "--stalled-restarts"
    assert job.fail().ends_job


@pytest.mark.parametrize("failed_resumes", [0, 1, 2])
def test_the_last_allowed_restart_takes_an_older_state_only_after_two_failed_resumes(failed_resumes):
    job = Job("--max-restarts=4")
    job.fail(1000)
    decisions = [job.fail(has_resumed=number < failed_resumes) for number in range(3)]
    assert [decision.uses_older_state for decision in decisions] == [False, False, failed_resumes == 2]


@pytest.mark.parametrize("rank", [None, 1])
def test_a_spare_postpones_the_older_state_only_if_a_node_is_suspected(rank):
    job = Job(spares="s")
    job.fail(0)
    job.fail(has_resumed=True)
    decision = job.fail(has_resumed=True, rank=rank)
    assert decision.has_spare and decision.uses_older_state == decision.is_escalation == (rank is None)


def test_a_high_limit_keeps_pausing_after_the_retry_period():
    job = Job("--stalled-restarts=9", "--max-restarts=500")
    job.fail(1)
    assert [decision.pause_s for decision in job.restarts_until_the_end()] == [0] * 6 + [1] * 3


@pytest.mark.parametrize("fault", [{"rank": 1}, {"link": True}])
def test_the_search_for_a_faulty_node_takes_no_pause_and_none_of_the_retry_period(fault):
    job = Job(spares="s")
    job.fail(1000, rank=1)
    job.fail()
    decision = job.fail(**fault)
    assert job.members == "as" and not (decision.pause_s or decision.is_escalation or decision.has_spare)
    assert decision.history.incident.lasted_s == START_S
    assert decision.history.incident.replaced == ("b",)


@pytest.mark.parametrize(
    ("facts", "used"), [({"earlier_launches_s": 1}, "bssb"), ({}, "bsss"), ({"trained_s": 1}, "bsss")]
)
def test_nodes_take_turns_only_if_a_script_that_reports_steps_completes_none(facts, used):
    job = Job("--max-restarts=500", spares="s")
    for expected in used:
        job.fail(rank=1, **facts)
        assert job.members[1] == expected


def test_time_passes_for_an_attempt_that_no_node_has_reported():
    job = Job()
    job.fail(100, rank=0)
    job.fail(oom_on="a")
    attempt = Attempt(job.decision, {}, node_history=job.nodes, ran_s=MEMORY_EVIDENCE_S)
    decision, placement = decide(attempt, Cluster({"a": "a"}, "a", "a", 1, 1))
    assert not (decision.frees_memory or decision.pause_s or placement.history.failures)


@pytest.mark.parametrize(("members", "expected"), [("ab", "ab"), ("", "a")])
def test_a_job_that_ends_takes_no_more_nodes_than_it_needs_to_report_that(members, expected):
    attempt = Attempt(Decision(), {"a": AttemptReport(RestartLimits(stepless=0))}, has_failed=True)
    cluster = Cluster({name: name for name in "abs"}, "abs", members, min_nodes=1, max_nodes=3)
    decision, placement = decide(attempt, cluster)
    assert decision.ends_job and placement.nodes == tuple(expected)
