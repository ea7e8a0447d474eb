"""``procguard failures`` and ``procguard report`` print the failures that a guard or lighthouse recorded.

The guard is the process supervisor on one machine, and writes a report for each worker failure. The
lighthouse is the server that forms quorums, and records replica failures.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from procguard.env import guard_folders
from procguard.guard.monitoring.reports import FailureReports
from procguard.main import main
from procguard.wire.messages import Cause, CauseKind, Obituary, Process
from tests.cli.test_lighthouse_status import join_replica
from tests.guard.fake_guard import FakeCommands, fake_guard
from tests.harness.ports import reserve_ports
from tests.lighthouse.running import Lighthouse


@pytest.fixture
def guard(short_dir: Path) -> Iterator[FakeCommands]:
    with fake_guard(short_dir, folders=guard_folders()) as (_, commands):
        commands.fails("w0", "exited with code 3")
        commands.fails("w1", "killed by SIGKILL", commands.failed[0]["at"] + 60)
        commands.fails("w0", "killed by SIGSEGV", commands.failed[0]["at"] + 120)
        yield commands


@pytest.fixture
def address() -> Iterator[str]:
    """Yield the address of a lighthouse that has recorded a replica failure."""
    with Lighthouse("--port=0").listening() as lighthouse:
        join_replica(lighthouse, "a")
        join_replica(lighthouse, "b")
        killed = Cause(CauseKind.PROCESS_EXIT, signal=9)
        lighthouse.answer(Obituary("train", b"b".ljust(16, b"."), Process("", "", 0, 0), killed))
        yield f"127.0.0.1:{lighthouse.port}"


def procguard(*arguments: str, **environ: str) -> Result:
    return CliRunner().invoke(main, arguments, env=environ)


def test_the_most_recent_worker_failures_are_listed_with_the_newest_last(guard: FakeCommands) -> None:
    shown = procguard("failures", "-n", "2")
    assert (shown.exit_code, shown.stderr) == (0, "")
    head, titles, *rows = shown.stdout.splitlines()
    assert head.startswith("The guard recorded 3 failures")
    assert titles.split() == ["When", "Worker", "Cause", "Report"]
    assert [row.split()[2] for row in rows if row] == ["w1", "w0"]


def test_failures_prints_one_full_report_when_given_a_worker_name_or_report_id(guard: FakeCommands) -> None:
    last = procguard("failures", "w0").stdout
    assert last.startswith("w0 failed at ")
    assert "killed by SIGSEGV" in last
    assert "  RuntimeError: out of luck" in last
    assert "exited with code 3" in procguard("failures", "w0-1").stdout
    assert json.loads(procguard("failures", "w0-1", "--json").stdout)["text"] == "exited with code 3"
    unknown = procguard("failures", "w7")
    assert (unknown.exit_code, "'w7'" in unknown.stderr) == (2, True)


def test_failures_from_both_guard_and_lighthouse_are_shown_unless_a_flag_selects_one(
    guard: FakeCommands, address: str
) -> None:
    both = procguard("failures", PROCGUARD_LIGHTHOUSE=address).stdout
    assert "Job train: 1 replica failed. No training steps recorded yet." in both
    assert "killed by SIGSEGV" in both
    known = json.loads(procguard("failures", "--json", PROCGUARD_LIGHTHOUSE=address).stdout)
    (job,) = known["jobs"]
    assert (job["cost"]["failures"], job["incidents"][0]["replica_id"]) == (1, "b")
    assert job["incidents"][0]["at"] > 1e9
    assert len(known["failures"]) == 3
    assert "failures" not in json.loads(procguard("failures", "--json", f"--lighthouse={address}").stdout)
    assert "jobs" not in json.loads(
        procguard("failures", "--json", "--guard", PROCGUARD_LIGHTHOUSE=address).stdout
    )
    page = procguard("report", PROCGUARD_LIGHTHOUSE=address).stdout
    assert "## Job train" in page
    assert "### w0: killed by SIGSEGV" in page


def test_worker_failures_from_the_guard_are_still_printed_if_the_lighthouse_is_unreachable(
    guard: FakeCommands,
) -> None:
    port = reserve_ports()
    shown = procguard("failures", "--timeout=0.05", PROCGUARD_LIGHTHOUSE=f"localhost:{port}")
    assert shown.exit_code == 1
    assert "killed by SIGSEGV" in shown.stdout
    assert "No lighthouse responded at localhost" in shown.stderr


def test_reports_are_read_from_disk_after_the_guard_has_exited(short_dir: Path) -> None:
    config = short_dir / "guard.yaml"
    config.write_text("state: {state_file: state.json}\n")
    missing = procguard("failures", f"--config={config}")
    assert (missing.exit_code, "no guard is running with" in missing.stderr) == (1, True)
    reports = FailureReports(short_dir / "state.json.d" / "failures")
    reports.add("w0", 1_766_000_000.0, {"text": "killed by SIGSEGV", "stderr": "last words\n"})
    assert "killed by SIGSEGV" in procguard("failures", f"--config={config}").stdout
    assert "  last words" in procguard("failures", "w0", f"--config={config}").stdout
    assert "last words" in procguard("report", f"--config={config}").stdout


def test_the_error_mentions_both_guard_and_lighthouse_if_neither_is_running(
    short_dir: Path, default_port: int
) -> None:
    for command in ("failures", "report"):
        shown = procguard(command, "--timeout=0.05")
        assert (shown.exit_code, shown.stdout) == (1, "")
        assert "no guard is running" in shown.stderr
        assert f"No lighthouse responded at localhost:{default_port}" in shown.stderr
    assert "--config FILE" in procguard("failures", "w0").stderr


def test_an_unknown_job_is_a_usage_error(address: str) -> None:
    shown = procguard("failures", f"--lighthouse={address}", "--job=other")
    assert (shown.exit_code, "no job 'other' at this lighthouse" in shown.stderr) == (2, True)
