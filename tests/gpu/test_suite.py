"""The GPU suite's command, a sample of its tiny form, and that its checks notice what they are meant to."""

from __future__ import annotations

import json
import os
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

import procguard
from benchmarks.gpu import timeline
from tests.cuda.tables import TABLES
from tests.gpu import archive, checks, recovery_checks
from tests.gpu.outcome import Outcome, WorkerResult
from tests.gpu.plan import FAULT_STEP, IMPORTED
from tests.gpu.scenarios import SCENARIOS
from tests.gpu.session import ERRORS, Findings
from tests.gpu.table_cases import TableCases, read_report
from tests.gpu.training import SCRIPTS, Training
from tests.harness.process import REPOSITORY

ON_A_GPU = SimpleNamespace(is_tiny=False)


def run_suite(job, *arguments):
    pytest.importorskip("torch")
    command = sys.executable, "-m", "tests.gpu", f"--archive={job.directory / 'logs.tar.gz'}", *arguments
    return job.spawn(*command, cwd=REPOSITORY)


def write_job(
    directory, *, console="", weights="right", exit_s=0, imports_s=0, start="warm start", diagnosis=None
):
    """Write the files of a job whose only worker was killed, and resumed from its last step."""
    (directory / ERRORS).mkdir(parents=True)
    (directory / "launcher.log").write_text(console)
    restarted_at = 11 + exit_s
    for at, kind, pid, step in [
        (0, timeline.START, 1, 0),
        (8, IMPORTED, 1, 0),
        (9, timeline.STEP, 1, FAULT_STEP - 1),
        (10, timeline.FAULT, 1, FAULT_STEP),
        (10.5 + exit_s, timeline.EXITED, 1, 0),
        (restarted_at, timeline.START, 2, 0),
        (restarted_at + imports_s, IMPORTED, 2, 0),
        (restarted_at + imports_s + 1, timeline.STEP, 2, FAULT_STEP),
    ]:
        timeline.append(directory, "0.0", timeline.Event(at, kind, rank="0.0", pid=pid, step=step))
    entries = [{"name": start, "timestamp": 11_000, "metadata": {"reason": "not ready"}}]
    if diagnosis:
        entries.append({"name": "diagnosis", "timestamp": 11_000, "metadata": diagnosis})
    (directory / "logs").mkdir()
    (directory / "logs/events.jsonl").write_text("".join(f"{json.dumps(entry)}\n" for entry in entries))
    WorkerResult(
        weights=weights,
        is_finite=True,
        checksums={"1": 1.0, "2": 2.0 if weights == "right" else 3.0},
        changes=[],
        optimizer_devices=[],
        has_expandable_segments=False,
        peak_mib=0,
    ).write(directory, worker="0.0")
    return Outcome(directory, codes=[0])


def diagnosis(rank, place):
    return {"diagnosis": {"ranks": [rank], "summary": f"rank {rank} raised an error in step ({place})"}}


@pytest.mark.parametrize(
    ("scenario", "job_files", "problem"),
    [
        (Training(), {}, None),
        (Training(), {"weights": "wrong"}, "from step 2 on"),
        (Training(may_differ=True), {"weights": "wrong"}, None),
        (Training(may_differ=True), {"weights": "wrong", "console": "The step matches."}, "The step matches"),
        (Training(), {"console": "step 3 differs from the first attempt"}, "step 3 differs"),
        (Training(), {"exit_s": 30}, "exit took"),
        (Training(), {"start": "cold start"}, "not ready"),
        (Training(), {"imports_s": 7}, "imported for"),
        (Training(blames=0), diagnosis(1, "train.py:1"), "not blamed"),
        (Training(fault="assert", blames=0), diagnosis(0, "train.py:1"), None),
        (Training(fault="assert", blames=0), diagnosis(0, "flight_recorder.py:1"), "placed in ProcGuard"),
    ],
)
def test_a_scenario_fails_only_if_its_job_has_a_problem(scenario, job_files, problem, tmp_path):
    outcome = write_job(tmp_path / "job", **job_files)
    findings = Findings()
    checks.check_job(scenario, outcome, write_job(tmp_path / "reference"), ON_A_GPU, findings)
    recovery_checks.check_recovery(scenario, outcome, ON_A_GPU, findings)
    assert [problem in found for found in findings.problems] == ([True] if problem else [])


def test_no_script_has_the_name_of_a_module_of_procguard():
    """A diagnosis names only a file, from which the suite must tell whose it is."""
    modules = {path.name for path in Path(procguard.__file__).parent.rglob("*.py")}
    assert [path.name for path in SCRIPTS.glob("*.py") if path.name in modules] == []


def test_each_table_of_the_emulator_has_a_scenario():
    assert set(TABLES) <= {each.path for each in SCENARIOS.values() if isinstance(each, TableCases)}


def test_a_skipped_case_of_a_table_fails(tmp_path):
    report = tmp_path / "report.xml"
    report.write_text('<suite><testcase name="a"/><testcase name="b"><skipped/></testcase></suite>')
    assert [problem.split(":")[0] for problem in read_report(report).problems] == ["b"]


def test_a_full_archive_keeps_the_logs_of_failures_and_never_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "ARCHIVE_BYTES_MAX", archive.FILE_BYTES_MAX // 2)
    logs = tmp_path / "logs"
    for name in ("passed/launcher.log", "wrong/launcher.log", "wrong/a/run/manifest.json"):
        (logs / name).parent.mkdir(parents=True, exist_ok=True)
        (logs / name).write_bytes(os.urandom(4 * archive.FILE_BYTES_MAX))
    archive.write_archive(logs, tmp_path / "logs.tar.gz", first=["wrong"])
    with tarfile.open(tmp_path / "logs.tar.gz") as packed:
        (entry,) = packed.getmembers()
    assert entry.name == "gpu-suite/wrong/launcher.log"
    assert entry.size < 2 * archive.FILE_BYTES_MAX


@pytest.mark.slow
def test_a_scenario_that_misses_the_deadline_fails_the_run(job):
    suite = run_suite(job, "--tiny", "--jobs=1", "--deadline=1", "graph", "own-rate")
    assert suite.wait() == 1
    assert "NOT RUN" in suite.output.splitlines()[-2] and "own-rate" in suite.output.splitlines()[-2]


@pytest.mark.slow
def test_a_tiny_scenario_passes_and_leaves_its_logs(job):
    assert "1 of 1 scenarios passed" in run_suite(job, "--tiny", "graph").finish()
    with tarfile.open(job.directory / "logs.tar.gz") as packed:
        assert {"gpu-suite/results.txt", "gpu-suite/graph/launcher-0.log"} <= set(packed.getnames())
