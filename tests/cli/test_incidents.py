"""How the CLI formats a job's incidents as table rows and as a summary.

An incident is a replica's failure or graceful departure. Its cost is the training steps and time that the job
lost.
"""

from __future__ import annotations

import pytest

from procguard.cli.incidents import (
    HEADINGS,
    format_local_time,
    format_narrow_row,
    format_percent,
    notable_incidents,
    row,
    summary,
)
from procguard.wire.messages import Cause, CauseKind
from procguard.wire.snapshot_messages import CostView
from tests.cli.incident_views import LEFT, incident, job

NOW = 1_766_000_000.0


def test_an_incident_row_shows_the_cause_the_lost_steps_and_time_and_the_time_to_rejoin() -> None:
    assert row(incident(9, "b"), NOW) == (
        format_local_time(NOW - 60),
        "b",
        "killed by SIGKILL",
        "3",
        "31 ms",
        "1 step, 24 ms",
        "2.1 s, 98 steps",
    )
    nothing_yet = {"next_step_s": None, "healed_s": None, "steps_lost": 0, "seconds_lost": 0.0}
    assert row(incident(9, "b", **nothing_yet), NOW)[4:] == ("-", "nothing", "-")


def test_a_narrow_terminal_wraps_a_row_between_fields() -> None:
    assert format_narrow_row(HEADINGS, row(incident(9, "b"), NOW), 60) == [
        f"{format_local_time(NOW - 60)}  b  killed by SIGKILL",
        "    notified 3; next step after 31 ms; lost 1 step, 24 ms;",
        "    rejoined 2.1 s, 98 steps",
    ]


def test_control_characters_in_a_replica_name_or_failure_message_are_escaped() -> None:
    cause = Cause(CauseKind.PROCESS_EXIT, exit_code=1, text="\x1b[2Jgone\n")
    cells = row(incident(1, "b\x07", cause=cause), NOW)
    assert cells[1:3] == ("b\\x07", "exited with code 1 (\\x1b[2Jgone\\n)")


def test_a_graceful_departure_is_listed_only_if_it_cost_steps_or_time() -> None:
    quiet = {"departure": True, "cause": LEFT, "steps_lost": 0}
    view = job(
        incident(1, "a", **quiet, seconds_lost=0.0),
        incident(2, "b"),
        incident(3, "c", **quiet, seconds_lost=4.0),
        incident(4, "d", departure=True, cause=LEFT),
    )
    assert [one.replica_id for one in notable_incidents(view.incidents)] == ["b", "c", "d"]


def test_the_summary_states_the_number_of_failures_and_the_lost_steps_and_time() -> None:
    assert summary(job(incident(1, "b"), incident(2, "c"))) == (
        "2 replicas failed. In 12 min 4 s the job lost 2 steps and 1.3 s: "
        "99.82 % of the time was spent training."
    )
    assert summary(job(cost=CostView(0, 1, 0, 0.0, 60.0, 1.0))) == (
        "No replica failed, and 1 left gracefully. Nothing was lost in 1 min 0 s of training."
    )
    assert summary(job(cost=CostView(1, 0, 0, 0.0, 0.0, None))).endswith("No training steps recorded yet.")
    assert "does not record" in summary(job(cost=None))


@pytest.mark.parametrize(
    ("ratio", "expected"), [(1.0, "100 %"), (0.999_999, "99.99 %"), (0.5, "50 %"), (0.98765, "98.77 %")]
)
def test_format_percent_never_rounds_a_ratio_below_one_up_to_100_percent(ratio: float, expected: str) -> None:
    assert format_percent(ratio) == expected
