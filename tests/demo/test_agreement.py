"""Detection of disagreements between the lighthouse's incident report and the survivors' journals."""

from __future__ import annotations

from typing import Any

import pytest

from procguard.demo.agreement import LastLook, disagreements
from procguard.demo.faults import Fault, Kind
from procguard.demo.story import story
from procguard.demo.timeline import Chronicle
from tests.cli.incident_views import incident, job
from tests.demo.fake_job import FakeJob


def played() -> Chronicle:
    chronicle = Chronicle("012", proactive=True)
    run = FakeJob(chronicle)
    for act in story([Fault(Kind.KILL, "2", 0, 60, 0.5)], chronicle):
        run.perform(act)
    return chronicle


def look(chronicle: Chronicle, **changes: Any) -> LastLook:
    """Return a lighthouse report that matches the journals, except for the fields in ``changes``."""
    (noted,) = chronicle.incidents
    assert noted.healed_at is not None
    told_at, asked_at = min(noted.told.values()) - 0.0001, noted.at + 500
    true: dict[str, Any] = {
        "replica_id": "2",
        "steps_lost": 1,
        "age_s": asked_at - told_at,
        "next_step_s": min(noted.resumed.values()) - told_at,
        "healed_s": noted.healed_at - told_at,
    }
    return LastLook(job(incident(1, "?")._replace(**{**true, **changes})), asked_at, asked_at + 0.001, 0.0)


def test_a_correct_lighthouse_report_has_no_disagreements() -> None:
    chronicle = played()
    assert disagreements(chronicle, look(chronicle)) == []


def test_faults_before_the_lighthouse_started_are_not_compared() -> None:
    chronicle = played()
    honest = look(chronicle)
    assert disagreements(chronicle, honest._replace(job=job(), since=honest.asked_at - 1)) == []
    assert disagreements(chronicle, honest._replace(job=job())) != []


@pytest.mark.parametrize(
    ("changes", "said"),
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
def test_an_incorrect_lighthouse_report_is_detected(changes: dict[str, Any], said: str) -> None:
    chronicle = played()
    found = disagreements(chronicle, look(chronicle, **changes))
    assert any(said in each for each in found), found
