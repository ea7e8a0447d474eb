"""Text formatting of a guard's status table, task list and events.

The guard is ProcGuard's process supervisor. A snapshot is the status that it reports for itself and its
workers. A recovery is the sequence of steps that the guard runs after a worker fails.
"""

from __future__ import annotations

from typing import Any

import pytest
from rich.cells import cell_len

from procguard.guard.cli.guard_table import (
    Style,
    as_text,
    describe_worker,
    event_line,
    guard_lines,
    style_of,
    task_rows,
    without_volatile_fields,
)
from tests.guard.fake_guard import STARTED_AT, worker

NOW = STARTED_AT + 7380.0
KILLED = {"kind": "signal", "text": "killed by SIGKILL", "at": STARTED_AT}
UP = worker("w0", tasks=["t1", "t2"], restarts=1, last_exit=KILLED)
WAITING = worker(
    "w1",
    "waiting",
    pid=None,
    restarts=3,
    next_start_at=NOW + 3.2,
    last_exit={"kind": "error", "text": "exit code 3", "at": NOW - 1.5},
)
EXHAUSTED = worker(
    "w2",
    "exhausted",
    restarts=5,
    last_exit={"kind": "oom", "text": "killed for memory (oom)", "at": NOW - 60},
)
UNHEALTHY = worker("w3", health="unhealthy", reasons=["http://127.0.0.1:80 answers 503"])
STOPPED = worker(
    "w4", "stopped", last_exit={"kind": "operator", "text": "stopped by operator", "at": NOW - 5}
)
RECOVERY = {
    "failed": ["w1"],
    "attempt": 1,
    "max_attempts": 3,
    "started_at": NOW - 2.5,
    "steps": [
        {"step": "stop", "state": "done"},
        {"step": "reassign", "state": "doing"},
        {"step": "restart", "state": "to_do"},
    ],
}


def snapshot(*workers: dict[str, Any], recovery: object = None, **guard: Any) -> dict[str, Any]:
    facts = {"pid": 42, "started_at": STARTED_AT, "config": "/etc/g.yaml", "state": "running", **guard}
    return {"guard": facts, "workers": list(workers), "recovery": recovery}


def shown(
    *workers: dict[str, Any], width: int | None = None, height: int | None = None, **more: Any
) -> list[str]:
    return as_text(guard_lines(snapshot(*workers, **more), NOW, width, height)).splitlines()


def test_the_table_shows_the_guard_state_the_recovery_progress_and_a_row_per_worker() -> None:
    assert shown(UP, WAITING, EXHAUSTED, UNHEALTHY, STOPPED, recovery=RECOVERY, state="recovering") == [
        "Guard 42: recovering, up for 2 h 3 min",
        "  /etc/g.yaml",
        "  5 workers: 1 running, 1 waiting, 1 gave up, 1 unhealthy, 1 stopped",
        "  Recovering w1, attempt 1 of 3, for 2.5 s: stop done > reassign ... > restart",
        "",
        "WORKER  STATE            FOR   PID  RESTARTS  TASKS   CPU   MEMORY  DETAILS",
        "w0      running    2 h 3 min  4000    1 of 5      2  97 %  1.0 GiB  previous exit: killed by "
        "SIGKILL, 2 h 3 min ago",
        "w1      waiting        1.5 s          3 of 5      0                 exit code 3; starts in 3.2 s",
        "w2      gave up    1 min 0 s          5 of 5      0                 killed for memory (oom); gave "
        "up after 5 restarts in 300 s",
        "w3      unhealthy  2 h 3 min  4000    0 of 5      0  97 %  1.0 GiB  http://127.0.0.1:80 answers 503",
        "w4      stopped        5.0 s          0 of 5      0                 stopped by operator",
    ]


@pytest.mark.parametrize("width", [40, 60, 80, 120])
def test_the_table_fits_the_terminal_width(width: int) -> None:
    long = worker("a-worker-with-a-name-of-some-length-and-more-of-it", reasons=["it says " + "much " * 50])
    lines = shown(UP, WAITING, EXHAUSTED, UNHEALTHY, long, width=width, recovery=RECOVERY)
    assert max(map(len, lines)) <= width
    text = " ".join(" ".join(lines).split())
    for expected in ("exit code 3; starts in 3.2 s", "gave up after 5 restarts in 300 s", "answers 503"):
        assert expected in text
    assert "STATE" in text


def test_a_narrow_terminal_drops_the_least_important_columns() -> None:
    def header_row(width: int) -> str:
        return next(line for line in shown(UP, WAITING, width=width) if line.startswith("WORKER"))

    assert "CPU" in header_row(120)
    assert "CPU" not in header_row(60)
    assert "RESTARTS" in header_row(60)
    assert header_row(40).split() == ["WORKER", "STATE", "FOR", "PID"]


def test_failing_workers_are_listed_first_if_the_terminal_is_too_short_for_all_workers() -> None:
    fleet = [worker(f"w{i}") for i in range(50)]
    fleet[40] = {**EXHAUSTED, "worker_id": "w40"}
    fleet[45] = {**WAITING, "worker_id": "w45"}
    lines = shown(*fleet, width=120, height=12)
    assert len(lines) <= 12
    assert [line.split()[0] for line in lines[5:7]] == ["w40", "w45"]
    assert lines[-1].startswith("... and 4")
    assert lines[-1].endswith(" running")


def test_workers_keep_their_order_if_all_rows_fit_in_the_terminal() -> None:
    lines = shown(UP, EXHAUSTED, WAITING, width=120, height=30)
    assert [line.split()[0] for line in lines if line.startswith("w")] == ["w0", "w2", "w1"]


def test_the_header_shows_the_reason_if_the_guard_has_stopped_trying_to_recover() -> None:
    lines = shown(EXHAUSTED, state="gave_up", reason="3 recoveries in a row failed", exit_code=3)
    assert lines[0] == "Guard 42: gave up: 3 recoveries in a row failed (exit code 3), up for 2 h 3 min"


def test_the_status_shows_a_message_if_the_guard_has_no_workers() -> None:
    assert shown()[-1].startswith("No workers")


def test_a_snapshot_with_missing_fields_or_an_unknown_worker_state_is_still_rendered() -> None:
    assert as_text(guard_lines({}, NOW)).splitlines()[0] == "Guard ?: running"
    lines = as_text(guard_lines({"workers": [{"worker_id": "w", "state": "levitating"}]}, NOW)).splitlines()
    assert lines[-1] == "w       levitating"
    assert style_of({"state": "levitating"}) is Style.BAD


def test_control_characters_in_names_are_escaped() -> None:
    evil = worker("\x1b[2J", reasons=["\x1b]0;title\x07\nnext"], state="\x9b31m")
    text = as_text(guard_lines(snapshot(evil, reason="\x1b[H", config="\r"), NOW, 60))
    assert text.replace("\n", "").isprintable()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"state": "waiting", "next_start_at": NOW - 1}, "starts now"),
        (
            {"state": "failed", "last_exit": {"text": "exit code 1", "at": NOW}},
            "exit code 1; no restart scheduled",
        ),
        ({"state": "failed", "recovering": True}, "recovery in progress"),
        (
            {"state": "exhausted", "max_restarts": 2, "restart_window_s": 60.0},
            "gave up after 2 restarts in 60 s",
        ),
        ({"state": "exhausted", "reasons": ["gave up after 9 restarts"]}, "gave up after 9 restarts"),
        ({"state": "running", "adopted": True}, "adopted from an earlier guard"),
        ({"state": "running", "last_exit": {"text": "exit code 1", "at": NOW}}, ""),
        ({"state": "finished", "last_exit": {"text": "exit code 0", "at": NOW}}, "exit code 0"),
    ],
)
def test_the_details_column_shows_the_exit_cause_and_the_next_action(
    fields: dict[str, Any], expected: str
) -> None:
    assert describe_worker(fields, NOW).startswith(expected)
    assert bool(describe_worker(fields, NOW)) == bool(expected)


def test_snapshots_that_differ_only_in_cpu_and_memory_usage_count_as_unchanged() -> None:
    before = snapshot(UP, WAITING)
    assert without_volatile_fields(before) == without_volatile_fields(
        snapshot({**UP, "cpu_percent": 3.0, "rss_bytes": 1}, WAITING)
    )
    assert without_volatile_fields(before) != without_volatile_fields(snapshot({**UP, "pid": 5}, WAITING))
    assert without_volatile_fields(before) != without_volatile_fields(
        snapshot(UP, WAITING, recovery=RECOVERY)
    )


def test_task_assignments_and_events_are_formatted_with_control_characters_escaped() -> None:
    rows = task_rows({"workers": {"w0": ["a", "b"], "w1": []}, "queue": ["c\x1b"]})
    assert rows == [("a", "w0"), ("b", "w0"), (r"c\x1b", "(unassigned)")]
    line = event_line({"seq": 1, "at": STARTED_AT, "worker_id": "w0", "kind": "ended", "text": "exit\x1b 3"})
    assert line.endswith(r".000  w0  exit\x1b 3")
    assert event_line({"seq": 1, "kind": "recovery"}) == "?  -  recovery"


def test_an_unreachable_remote_worker_is_shown_with_its_host_and_the_reason() -> None:
    silence = "no word from its launcher on node7 for 10 s"
    away = worker("far", "unreachable", host="node7", reasons=[silence])
    lines = as_text(guard_lines(snapshot(UP, away), NOW)).splitlines()
    assert lines[-3].split()[:5] == ["WORKER", "STATE", "FOR", "HOST", "PID"]
    assert "unreachable" in lines[-1] and "node7" in lines[-1]
    assert describe_worker(away, NOW) == f"{silence}; will be synchronized when its launcher reconnects"


@pytest.mark.parametrize("width", [40, 120])
def test_rows_stay_aligned_if_a_worker_name_has_double_width_characters(width: int) -> None:
    rows = shown(worker("w0"), worker("\u8bad\u7ec3" * 9), width=width)[-2:]
    assert cell_len(rows[0]) == cell_len(rows[1]) <= width
