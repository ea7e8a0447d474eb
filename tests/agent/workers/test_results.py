"""The failure report and the exit code of the agent (the torchrun replacement) after its workers fail."""

from __future__ import annotations

from procguard.agent.spec import ProcessFailure
from procguard.agent.workers.results import exit_code_of, launcher_exit_code, report, root_cause
from procguard.process.exits import Exit, ExitKind


def failure(rank: int, at: float, exitcode: int = 1, **more: object) -> ProcessFailure:
    plain = ProcessFailure(
        rank, 100 + rank, exitcode, "", "", at, rank, f"exit code {exitcode}", hostname="a"
    )
    return ProcessFailure(**{**vars(plain), **more})  # type: ignore[arg-type]


def test_the_report_lists_worker_failures_by_time_and_begins_with_the_earliest() -> None:
    first = failure(2, 5.0, message="ValueError: x", traceback="Traceback\n  line\nValueError: x\n")
    text = report("train.py", [failure(0, 6.0), first, failure(1, 7.0)], [3], restarts=2)
    assert (
        text.index("rank 2:")
        < text.index("ValueError: x")
        < text.index("rank 0 on a")
        < text.index("rank 1 on a")
    )
    assert "after 2 restarts" in text
    assert "by the agent: rank 3" in text


def test_the_report_points_to_the_workers_stderr_file_or_else_to_the_console_output() -> None:
    text = report("train.py", [failure(0, 1.0, stderr_file="/logs/0/stderr.log")], [], restarts=0)
    assert "stderr:     /logs/0/stderr.log" in text
    assert "see the output above" not in text
    assert "see the output above" in report("train.py", [failure(0, 1.0)], [], restarts=0)


def test_a_sigkill_report_suggests_dmesg_and_does_not_refer_to_a_traceback() -> None:
    text = report("train.py", [failure(0, 1.0, -9)], [], restarts=0)
    assert "`dmesg`" in text
    assert "see the output above" not in text
    assert "`dmesg`" not in report("train.py", [failure(0, 1.0, -9, ended_by_agent=True)], [], restarts=0)


def test_the_report_truncates_a_long_list_of_secondary_failures() -> None:
    text = report("train.py", [failure(rank, float(rank)) for rank in range(1000)], [], restarts=0)
    assert len(text.splitlines()) < 30
    assert "and 991 more" in text


def test_the_agent_exits_with_the_exit_code_of_the_earliest_worker_failure() -> None:
    """A signal gives 128 plus its number. A worker that the agent itself terminated gives 1."""
    assert launcher_exit_code(root_cause([failure(0, 2.0, 5), failure(1, 1.0, 7)])) == 7
    assert launcher_exit_code(failure(0, 1.0, -9)) == 137
    assert launcher_exit_code(failure(0, 1.0, -15, ended_by_agent=True)) == 1


def test_a_workers_exit_code_is_the_negative_signal_number_if_killed_and_1_if_unknown() -> None:
    assert exit_code_of(Exit(ExitKind.ERROR, 3)) == 3
    assert exit_code_of(Exit(ExitKind.SIGNAL, signal="SIGSEGV")) == -11
    assert exit_code_of(Exit(ExitKind.SIGNAL, signal="signal 40")) == -40
    assert exit_code_of(Exit(ExitKind.UNKNOWN)) == 1


def test_an_error_of_all_ranks_has_one_exit_code_whichever_rank_exits_first():
    slow = failure(0, 1.0, -15, ended_by_agent=True, message="UsageError: bad")
    assert launcher_exit_code(slow, [slow, failure(1, 2.0, 2, message="UsageError: bad")]) == 2
    assert launcher_exit_code(slow, [slow, failure(1, 2.0, 2, message="KeyError: 1")]) == 1
