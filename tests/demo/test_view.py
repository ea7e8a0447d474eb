"""The terminal output of ``procguard demo`` during and after a run.

The timeline lists the events of the run, such as faults and recoveries. ``LineView`` prints it as plain
lines. ``LiveView`` also redraws a status table of the replicas.
"""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from procguard.demo import view
from procguard.demo.faults import Fault, Kind
from procguard.demo.scenario import scenario
from procguard.demo.timeline import RunHistory
from procguard.demo.view import LineView, LiveView
from procguard.wire.messages import Cause, CauseKind, Incarnation, Phase, Process
from procguard.wire.snapshot_messages import JobView, MemberState, MemberView, RankView
from tests.demo.fake_job import FakeJob
from tests.demo.test_report import result

FAULTS = (Fault(Kind.KILL, "2", 0, 60, 0.5),)


def simulate_run_with(view: LineView) -> None:
    """Simulate a run with one kill, and update ``view`` after each action."""
    history = RunHistory("012", proactive=True)
    job = FakeJob(history)
    with view:
        for action in scenario(FAULTS, history):
            job.perform(action)
            view.show(history, "something happens")


def test_the_line_view_prints_each_timeline_event_exactly_once() -> None:
    output = io.StringIO()
    simulate_run_with(LineView(Console(file=output, width=120)))
    lines = output.getvalue().splitlines()
    assert len(lines) == len(set(lines)) == 7
    assert "replica 2: kill -9 in step 62" in lines[1]


def test_the_live_view_shows_the_status_during_a_run_and_ends_with_the_last_timeline_event() -> None:
    output = io.StringIO()
    simulate_run_with(LiveView(Console(file=output, width=120, height=40, force_terminal=True)))
    assert "something happens" in output.getvalue()
    assert "No quorum yet" in output.getvalue()
    assert output.getvalue().splitlines()[-1].endswith("all replicas have finished")


@pytest.mark.parametrize("width", [40, 50, 60, 69, 70, 80, 120])
def test_the_final_report_table_fits_any_terminal_width_without_truncation(
    width: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    view.print_report(result())
    table = capsys.readouterr().out.rpartition("Step 300 after")[0]
    assert max(map(len, table.splitlines())) <= width
    assert "…" not in table
    for word in ("SIGSTOP", "SIGCONT", "Survivors", "Fault", "1.02 s"):
        assert word in table


@pytest.mark.parametrize(
    ("width", "last_column"), [(40, "Step"), (51, "Cause"), (64, "Cause"), (80, "Cause"), (120, "Cause")]
)
def test_the_live_view_drops_table_columns_that_do_not_fit_instead_of_truncating_them(
    width: int, last_column: str
) -> None:
    process = Process("host", "boot", 1234567, 1)
    rank = RankView(0, False, 0.1, 62, Phase.COLLECTIVE, process)
    killed = Cause(CauseKind.PROCESS_EXIT, signal=9)
    member = MemberView("2", MemberState.FAILED, 1.0, 62, Incarnation(1, 2), 1, (rank,), False, killed)
    output = io.StringIO()
    console = Console(file=output, width=width, height=40)
    console.print(LiveView(console)._render(JobView("demo", 1, 1, (member,), None, None, ()), "now"))
    heading, row = (output.getvalue().splitlines()[line] for line in (1, 3))
    assert heading.strip("┃ ").endswith(last_column)
    assert "failed" in row
    assert ("killed by SIGKILL" in row) == (last_column == "Cause")
    assert "…" not in output.getvalue()
