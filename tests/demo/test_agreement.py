"""``procguard demo`` cross-checks the lighthouse's failure report against the logs of the replicas.

The demo injects faults into a training job. The lighthouse is the server that coordinates the replicas. Its
report lists which replica failed, when, and how many steps were lost.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.demo.agreement import FinalSnapshot, disagreements
from procguard.demo.faults import Fault, Kind
from procguard.demo.scenario import scenario
from procguard.demo.timeline import RunHistory
from tests.cli.incident_views import incident, job
from tests.demo.fake_job import FakeJob


def simulated_run() -> RunHistory:
    history = RunHistory("012", proactive=True)
    run = FakeJob(history)
    for action in scenario([Fault(Kind.KILL, "2", 0, 60, 0.5)], history):
        run.perform(action)
    return history


def final_snapshot(history: RunHistory, **changes: Any) -> FinalSnapshot:
    """Return a lighthouse report that matches the replicas' logs, except for the fields in ``changes``."""
    (expected,) = history.incidents
    assert expected.healed_at is not None
    notified_at, requested_at = min(expected.notified_at.values()) - 0.0001, expected.at + 500
    fields: dict[str, Any] = {
        "replica_id": "2",
        "steps_lost": 1,
        "age_s": requested_at - notified_at,
        "next_step_s": min(expected.resumed_at.values()) - notified_at,
        "healed_s": expected.healed_at - notified_at,
    }
    return FinalSnapshot(
        job(incident(1, "?")._replace(**{**fields, **changes})), requested_at, requested_at + 0.001, 0.0
    )


def test_a_lighthouse_report_that_matches_the_replica_logs_passes_the_cross_check() -> None:
    history = simulated_run()
    assert disagreements(history, final_snapshot(history)) == []


def test_a_fault_may_be_missing_from_the_report_only_if_it_predates_the_lighthouse_start() -> None:
    history = simulated_run()
    correct = final_snapshot(history)
    assert (
        disagreements(history, correct._replace(job=job(), lighthouse_started_at=correct.requested_at - 1))
        == []
    )
    assert disagreements(history, correct._replace(job=job())) != []


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"replica_id": "1"}, "replicas 1, but faults were injected into 2"),
        ({"steps_lost": 0}, "that 0 steps were lost, but the survivors lost 1"),
        ({"steps_lost": 3}, "that 3 steps were lost, but the survivors lost 1"),
        ({"age_s": 501.0}, "before the fault"),
        ({"age_s": 499.0}, "after the survivors received it"),
        ({"next_step_s": None}, "the next step as incomplete, but the survivors disagree"),
        ({"healed_s": -1.0}, "healing earlier than it occurred"),
    ],
)
def test_a_report_with_the_wrong_replica_step_count_or_timing_fails_the_cross_check(
    changes: dict[str, Any], message: str
) -> None:
    history = simulated_run()
    found = disagreements(history, final_snapshot(history, **changes))
    assert any(message in each for each in found), found
