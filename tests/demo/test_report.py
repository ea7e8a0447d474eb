"""The report that ``procguard demo`` produces after it injects faults into a training job.

A guarantee is a condition that the demo checks after a run, such as identical final weights on all replicas.
A survivor is a replica that a fault did not target. The lighthouse is the coordination server, which notifies
the survivors of each failure. The runs in these tests are simulated.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from procguard.demo.faults import Fault, Kind
from procguard.demo.journal import Notified, TrainingFinished
from procguard.demo.report import (
    Result,
    as_json,
    comparison,
    failed_checks,
    headings,
    rows,
    success_summary,
    summary_line,
    timeline,
)
from procguard.demo.scenario import scenario
from procguard.demo.timeline import RunHistory
from tests.demo.fake_job import FakeJob

FAULTS = (Fault(Kind.KILL, "2", 0, 60, 0.5), Fault(Kind.STOP, "0", 0, 60, 0.5))


def result(*, proactive: bool = True, **changes: Any) -> Result:
    """Return the result of a successful simulated run, with ``changes`` applied."""
    history = RunHistory("012", proactive=proactive)
    job = FakeJob(history, notices=proactive)
    for action in scenario(FAULTS, history):
        job.perform(action)
    return Result(7, proactive, history, 0, 12.5, "")._replace(**changes)


def test_a_successful_run_violates_no_guarantee() -> None:
    assert failed_checks(result()) == []
    assert failed_checks(result(proactive=False)) == []


def test_final_weights_count_as_equal_only_if_each_rank_matches_that_rank_in_other_replicas() -> None:
    history = RunHistory("012", proactive=True, ranks=2)
    job = FakeJob(history)
    for action in scenario([Fault(Kind.KILL, "2", 1, 60, 0.5)], history):
        job.perform(action)
    good = Result(7, True, history, 0, 12.5, "")
    assert failed_checks(good) == []
    assert good.weight_digests == {"same0 same1"}
    assert rows(good)[0][0] == "2/1"
    history.final_entries["1/1"] = history.final_entries["1/1"]._replace(digest="other")
    assert not good.weights_equal
    del history.final_entries["1/1"]
    assert not good.weights_equal


def test_the_json_report_contains_the_results_and_timings() -> None:
    fields = json.loads(json.dumps(as_json(result())))
    kill, stop = fields.pop("events")
    assert fields == {
        "lighthouse_outage": None,
        "weights_equal": True,
        "accuracy": 0.95,
        "steps": 300,
        "steps_lost": 2,
        "false_notices": 0,
        "survivors_restarted": 0,
        "proactive": True,
        "seed": 7,
        "duration_s": 12.5,
        "broken_promises": [],
    }
    assert (kill["kind"], kill["replica_id"], kill["survivors"]) == ("kill", "2", ["0", "1"])
    assert kill["told_ms"] == pytest.approx([1, 1])
    assert kill["next_step_ms"] == pytest.approx(21)
    assert kill["healed_ms"] > kill["returned_ms"] > kill["next_step_ms"]
    assert (stop["kind"], stop["told_ms"], stop["steps_lost"]) == ("stop", pytest.approx([1000, 1000]), 1)
    assert stop["healed_ms"] == pytest.approx(20)


def test_the_report_table_has_one_row_per_fault_with_its_detection_and_recovery_times() -> None:
    good = result()
    assert rows(good) == [
        (
            "2",
            "kill -9\nin step 62",
            "replica 0: 1.0 ms\nreplica 1: 1.0 ms",
            "21.0 ms",
            "81.0 ms after\nthe kill, in a new process",
            "1",
        ),
        (
            "0",
            "SIGSTOP\nin step 126",
            "replica 1: 1.00 s\nreplica 2: 1.00 s",
            "1.02 s",
            "20.0 ms after\nSIGCONT",
            "1",
        ),
    ]
    assert len(headings(good)) == len(rows(good)[0])


def test_the_summary_describes_the_outcome_and_the_faults() -> None:
    good = result()
    assert "test accuracy 95.0%, weights equal on all 3 replicas, 2 steps lost" in summary_line(good)
    assert success_summary(good) == (
        "Replica 2 was killed and its peers detected it after 1.0 ms; "
        "replica 0 was stopped and its peers detected it "
        "after 1.00 s. Training continued each time: "
        "no survivor was restarted, and all 3 finished with the same "
        "weights and 95.0% accuracy."
    )
    assert comparison(good, result(proactive=False)) == (
        "Without proactive recovery the next step took 21.0 ms instead of 21.0 ms after the kill of replica "
        "2 and 1.02 s instead of 1.02 s after the stop of replica 0."
    )


def test_a_lighthouse_outage_is_reported_and_violates_a_guarantee_if_steps_are_lost_or_stall() -> None:
    history = RunHistory("012", proactive=True)
    job = FakeJob(history)
    for action in scenario(FAULTS[:1], history, outage_s=10.0):
        job.perform(action)
    good = Result(7, True, history, 0, 12.5, "")
    assert failed_checks(good) == []
    assert as_json(good)["lighthouse_outage"] == {
        "away_s": 10.0,
        "steps": 560,
        "steps_lost": 0,
        "longest_step_ms": 20.0,
    }
    assert success_summary(good).endswith(
        " The lighthouse was killed and down for 10.0 s: the replicas took 560 steps, lost none, and the "
        "longest took 20.0 ms."
    )
    assert [line.partition(" s  ")[2] for line in timeline(history.milestones, 100.0)][-3:-1] == [
        "the lighthouse: kill -9",
        "the lighthouse is restarted; training continued without it",
    ]
    assert history.outage is not None
    history.outage.lost["1"] += 1
    history.outage.longest_step_s = 5.0
    assert failed_checks(good) == [
        "1 steps were lost while the lighthouse was down",
        "a step waited 5.0 s while the lighthouse was down",
    ]


def test_the_timeline_lists_each_fault_its_detection_and_the_recovery_in_chronological_order() -> None:
    lines = timeline(result().history.milestones, 100.0)
    assert [line.partition(" s  ")[2] for line in lines] == [
        "all replicas are training",
        "replica 2: kill -9 in step 62",
        "  detected by replica 0: 1.0 ms, replica 1: 1.0 ms",
        "  next step committed after 21.0 ms",
        "replica 2 is restarted",
        "  healed 81.0 ms after the kill, in a new process",
        "replica 0: SIGSTOP in step 126",
        "  detected by replica 1: 1.00 s, replica 2: 1.00 s",
        "  next step committed after 1.02 s",
        "replica 0 is resumed (SIGCONT)",
        "  healed 20.0 ms after SIGCONT",
        "all replicas have finished",
    ]
    assert lines[0].startswith("  0.020 s")


@pytest.mark.parametrize(
    ("changes", "expected_violation"),
    [
        ({"abort_reason": "timed out"}, "timed out"),
        ({"survivors_restarted": 1}, "1 survivors exited early"),
    ],
)
def test_an_aborted_run_or_a_restarted_survivor_violates_a_guarantee(
    changes: dict[str, Any], expected_violation: str
) -> None:
    assert failed_checks(result(**changes)) == [expected_violation]


def test_differing_final_weights_violate_a_guarantee() -> None:
    bad = result()
    bad.history.add_entry(TrainingFinished("1", 200.0, 300, 0.95, "other"))
    assert failed_checks(bad) == ["the final weights differ: other, same"]
    assert not bad.weights_equal


def test_final_accuracy_below_90_percent_violates_a_guarantee() -> None:
    bad = result()
    bad.history.add_entry(TrainingFinished("1", 200.0, 300, 0.5, "same"))
    assert failed_checks(bad) == ["the accuracy is 0.500, less than 0.9"]


def test_a_failure_notification_about_a_healthy_replica_violates_a_guarantee() -> None:
    bad = result()
    bad.history.add_entry(Notified("1", 200.0, "2", False))
    assert failed_checks(bad) == ["1 notifications reported healthy replicas as failed"]


def test_a_run_that_times_out_reports_its_partial_timings_and_violated_guarantees() -> None:
    history = RunHistory("012", proactive=True)
    job = FakeJob(history)
    for _ in range(10):
        job.train()
    history.inject_fault(FAULTS[0], job.now)
    history.add_entry(Notified("0", job.now + 0.001, "2", False))
    halted = Result(7, True, history, 0, 60.0, "timed out")
    assert failed_checks(halted) == [
        "timed out",
        "replica 1 was not notified about replica 2",
        "replica 2 did not heal",
    ]
    (event,) = as_json(halted)["events"]
    assert (event["told_ms"], event["next_step_ms"], event["healed_ms"]) == ([1.0], None, None)
    assert rows(halted)[0][2:5] == (
        "replica 0: 1.0 ms\nreplica 1: never",
        "never",
        "never after\nthe kill, in a new process",
    )
