"""``procguard report`` summarizes the failures of a training job in Markdown.

Replica failures come from the lighthouse, the server that forms quorums. Worker failures come from the guard,
the process supervisor.
"""

from __future__ import annotations

import re
from typing import Any

from procguard.cli.report import report_page
from procguard.wire.messages import Cause, CauseKind
from tests.cli.incident_views import incident, job
from tests.guard.fake_guard import FakeCommands

NOW = 1_766_000_000.0


def page(*incidents: Any, guard: FakeCommands | None = None, **changes: Any) -> str:
    """Return the report without the padding of its table cells."""
    failures = guard.failures(100) if guard else None
    reports = [guard.failure(failure["id"]) for failure in failures or ()] if guard else []
    return re.sub(r" +\|", " |", report_page((job(*incidents, **changes),), failures, reports, NOW))


def test_the_report_counts_failures_by_cause_replica_and_machine() -> None:
    error = Cause(CauseKind.PROCESS_EXIT, exit_code=1, text="ValueError: nan")
    text = page(
        incident(1, "b"),
        incident(2, "c", cause=error, hosts=("node2",)),
        incident(3, "b"),
        incident(4, "d", cause=error._replace(text="KeyError: 'x'"), hosts=("node2",)),
        incident(5, "b"),
    )
    causes = text[text.index("### Causes") : text.index("### Most")]
    assert causes.splitlines()[2:] == [
        "| Cause | Failures | Replicas |",
        "| --- | --- | --- |",
        "| killed by SIGKILL | 3 | b (3 times) |",
        "| exited with code 1 | 2 | c, d |",
        "",
    ]
    most = text[text.index("### Most") : text.index("## Definitions")].splitlines()
    assert most[4:-1] == [
        "| b | 3 |",
        "| c | 1 |",
        "| d | 1 |",
        "| machine node1 | 3 |",
        "| machine node2 | 2 |",
    ]
    assert text.count("| killed by SIGKILL | 3 | 31 ms | 1 step, 24 ms | 2.1 s, 98 steps |") == 3
    assert "1 of 2 replicas alive now, last quorum: a, at step 1234." in text


def test_the_report_has_no_tables_if_the_job_had_no_failures() -> None:
    text = page(incidents=())
    assert "|" not in text
    assert "## Definitions" not in text


def test_the_report_states_how_many_older_failures_are_not_listed_individually() -> None:
    view = job(incident(1, "b"))
    assert view.cost is not None
    text = page(incident(1, "b"), cost=view.cost._replace(failures=12))
    assert "11 earlier failures" in text


def test_markdown_and_html_in_replica_names_and_failure_messages_are_escaped() -> None:
    cause = Cause(CauseKind.PROCESS_EXIT, exit_code=1, text="<script>|*x*`y`")
    text = page(incident(1, "[b](http://x)", cause=cause))
    assert r"\[b\](http://x)" in text
    assert r"exited with code 1 (\<script\>\|\*x\*\`y\`)" in text


def test_the_report_includes_the_stderr_and_stacks_of_failed_workers() -> None:
    guard = FakeCommands()
    run = {"pid": 3999, "started_at": NOW - 30, "ended_at": NOW - 20, "text": "exited with code 3"}
    exit = {"kind": "signal", "text": "killed by SIGKILL"}
    guard.fails("w0", "killed by SIGKILL", NOW - 9, exit=exit, started_at=NOW - 19, history=[run])
    guard.fails(
        "w1", "no heartbeat for 10 s", NOW - 5, stacks="File x\n", stderr="````\n", cause="no_heartbeat"
    )
    text = page(guard=guard)
    assert "| Killed by a signal | 1 | w0 |" in text
    assert "| No heartbeat | 1 | w1 |" in text
    assert "- Process 4000 ran for 10.0 s" in text
    assert "pid 3999: exited with code 3" in text
    assert "```text\nTraceback (most recent call last):\nRuntimeError: out of luck\n```" in text
    assert "Stack traces:\n\n```text\nFile x\n```" in text
    assert "`````text\n````\n`````" in text, "the fence must be longer than the backticks inside"


def test_a_report_without_a_lighthouse_has_no_job_section() -> None:
    text = report_page(None, [], [], NOW)
    assert "No worker has failed." in text
    assert "Job" not in text


def test_a_report_mentions_a_lighthouse_without_jobs() -> None:
    for jobs in (), []:
        assert "The lighthouse has no jobs." in report_page(jobs, None, [], NOW)
