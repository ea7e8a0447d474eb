"""``procguard selftest``: how it judges a journal and a directory, and complete runs on CPUs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from unittest.mock import MagicMock

import pytest

from procguard.demo.processes import tagged_processes
from procguard.selftest import command as selftest_command
from procguard.selftest import job, results, storage
from procguard.selftest.records import AUTO, PLAIN, REPLICAS, SHARING, WORLD, Commit, Machine, Plan
from procguard.selftest.results import KILL, KILL_ALL, PREEMPTION, Fault, judge_cost, judge_fault
from procguard.selftest.scenario import run_scenario
from procguard.snapshots.storage.local import LocalStorage
from tests.harness.waiting import DEADLINE_S, until
from tests.selftest.running import command, selftest


def commits(steps, began_at=0.0, factor=1.0, **fields):
    return [Commit(0, 0, began_at + n, step, True, [step * factor], **fields) for n, step in enumerate(steps)]


@pytest.mark.parametrize(
    ("mode", "fault", "first_step", "factor", "status", "detail"),
    [
        (WORLD, KILL, 2, 1.00001, "ok", "2, weights match"),
        (WORLD, KILL, 4, 1.01, "failed", "0, weights differ at step 4"),
        (WORLD, KILL, 1, 1, "failed", "3, training started over"),
        (WORLD, KILL, 5, 1, "failed", "0, plain PyTorch did not reach step 7"),
        (WORLD, PREEMPTION, 3, 1, "failed", "1, expected none"),
        (REPLICAS, KILL, 3, 1, "failed", "1, expected none"),
        (REPLICAS, KILL_ALL, 3, 1, "ok", "1, weights match"),
    ],
)
def test_a_recovery_must_keep_the_progress_and_the_weights(mode, fault, first_step, factor, status, detail):
    journal = commits([1, 2, 3]) + commits(range(first_step, first_step + 3), 10, factor)
    row = judge_fault(mode, Fault(fault, 3, 6, idle_s=3), journal, commits(range(1, 7)))
    assert row == (mode, fault, status, f"pause 5.0 s, steps repeated: {detail}")


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"average": [1.0]}, "ok"),
        ({"average": [0.9]}, "failed"),
        ({"average": [1.0], "is_average_on_device": False}, "failed"),
    ],
)
def test_declared_state_must_keep_its_value_and_its_device(fields, status):
    row = results.judge_declared_state(WORLD, commits([3], **fields), commits([3], average=[1.0]))
    assert row.status == status


@pytest.mark.parametrize(("own", "plain", "status"), [([], [], "ok"), ([1], [], "failed"), ([1], [1], "ok")])
def test_a_context_on_another_gpu_fails_unless_plain_pytorch_has_it_too(own, plain, status):
    row = results.judge_other_gpus(WORLD, commits([3], other_gpus=own), commits([3], other_gpus=plain))
    assert row.status == status


def test_a_warm_restart_fails_its_check_if_it_is_retried_cold():
    events = [{"name": "warm start"}, {"name": "cold start", "metadata": {"reason": "it failed"}}]
    assert not results.warm_restart_problem(events[:1])
    fault = Fault(results.WARM_RESTART, 1, 2, problem=results.warm_restart_problem(events))
    row = judge_fault(WORLD, fault, commits([1, 2]), commits([1, 2]))
    assert row.status == "failed" and row.detail.endswith("started cold, because it failed")


def test_a_mismatch_fails_its_check_if_the_diagnosis_blames_another_rank():
    events = [{"name": "diagnosis", "metadata": {"ranks": [0]}}]
    assert results.mismatch_problem(events, 0) == ""
    assert results.mismatch_problem(events, 1) == "rank 1 was not blamed"


def test_costs_are_relative_to_plain_pytorch():
    own = commits([9], phase="eager", step_s=0.3, peak_bytes=11 << 20)
    plain = commits([9], phase="eager", step_s=0.2, peak_bytes=10 << 20)
    expected = "step 1.50x (300 ms), memory 1.10x (11 MiB), weights match"
    assert judge_cost(WORLD, "eager", own, plain)[2:] == ("ok", expected)
    assert judge_cost(WORLD, "compiled", own, plain).status == "skipped"


@pytest.mark.parametrize(
    ("error", "detail"),
    [(job.OutOfTime("why"), "why"), (job.JobFailed("why"), "torch.compile fails without ProcGuard: why")],
)
def test_a_slow_reference_is_not_reported_as_a_broken_compiler(error, detail):
    plain = MagicMock(spec=job.Job, commits=commits([9], phase="eager"))
    plain.last_step.return_value, plain.wait_for_exit.side_effect = 9, error
    *_, row = run_scenario({PLAIN: plain}, Plan(PLAIN, Machine({}, [], None), "", "inductor"), print)
    assert row == (PLAIN, "compiled", "skipped", detail)


@pytest.mark.parametrize(("program", "uses_nccl"), [("", True), ("raise SystemExit(1)", False)])
def test_two_workers_on_one_gpu_use_nccl_only_if_a_trial_succeeds(program, uses_nccl, tmp_path, monkeypatch):
    @contextmanager
    def run_program(*_):
        with subprocess.Popen([sys.executable, "-c", program]) as launcher:
            yield launcher

    monkeypatch.setattr(job, "running_tagged", run_program)
    monkeypatch.setattr(selftest_command, "run_scenario", lambda jobs, plan, show: plans.append(plan) or [])
    plans = []
    jobs = {SHARING: job.Job(tmp_path / "sharing", deadline=time.monotonic() + 2 * DEADLINE_S)}
    (row,) = selftest_command._train(jobs, Machine({}, gpus=["GPU"]), backend=None, show=print)
    assert plans[0].machine.uses_nccl == uses_nccl
    assert ("NCCL" if uses_nccl else "Gloo") in row.detail


def test_storage_must_be_writable_and_create_exclusively_and_is_left_as_it_was(tmp_path, monkeypatch):
    def statuses(directory):
        return [row.status for row in storage.check_storage(directory)]

    monkeypatch.setattr(storage, "FILES_MAX", 1)
    (file := tmp_path / "file").touch()
    assert statuses(tmp_path) == ["ok", "ok"]
    assert statuses(file) == ["failed", "failed"]
    monkeypatch.setattr(LocalStorage, "create", lambda self, name, content: not self.put(name, content))
    assert statuses(tmp_path) == ["ok", "failed"]
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.slow
def test_ctrl_c_leaves_no_process_and_no_file(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "stuck.py").write_text(
        "import os, time\nif not os.fork():\n    os.setsid()\n    os.mkdir('started')\ntime.sleep(600)"
    )
    with subprocess.Popen(
        command("stuck"), cwd=tmp_path, env=os.environ | {"TMPDIR": str(tmp_path)}
    ) as process:
        (started,) = until(lambda: list(tmp_path.glob("*/*/started")))
        running = tagged_processes(str(started.parent))
        process.send_signal(signal.SIGINT)
    assert (process.returncode, len(running)) == (130, 2)
    assert not tagged_processes(str(started.parent)) and not list(tmp_path.glob("procguard-*"))


@pytest.mark.release
def test_all_checks_pass(tmp_path):
    torch = pytest.importorskip("torch")
    pytest.importorskip("transformers")
    code, report = selftest(tmp_path, f"--checkpoint-dir={tmp_path}")
    assert (code, report["versions"]["torch"]) == (0, torch.__version__)
    assert [each["status"] for each in report["checks"]] == ["ok"] * 20


@pytest.mark.release
@pytest.mark.parametrize(
    ("framework", "trainer", "status"),
    [
        ("transformers", job.TRAINER, "ok"),
        ("lightning", job.TRAINER, "ok"),
        ("pytorch_lightning", job.TRAINER, "ok"),
        ("lightning", "tests.selftest.faulty_trainer", "failed"),
    ],
)
def test_auto_prepare_is_compared_with_plain_pytorch(framework, trainer, status, tmp_path, monkeypatch):
    pytest.importorskip(framework)
    monkeypatch.setattr(job, "TRAINER", trainer)
    jobs = {mode: job.Job(tmp_path / mode, time.monotonic() + 1200) for mode in (PLAIN, AUTO)}
    kill, preemption = run_scenario(jobs, Plan(PLAIN, Machine({}, [], framework), "", "none"), print)
    assert kill[:3] == (AUTO, KILL, status) and "weights" in kill.detail, jobs[AUTO].log()
    assert (preemption.status == "ok") == (status == "ok"), preemption


@pytest.mark.parametrize(
    ("installed", "expected"),
    [
        ({}, None),
        ({"transformers": "5.3.0"}, None),
        ({"transformers": "4.51.0", "accelerate": "1.10.0", "lightning": "2.6.0"}, "transformers"),
        ({"transformers": "4.9.0", "accelerate": "1.10.0", "lightning": "2.2.0"}, "lightning"),
        ({"pytorch_lightning": "2.2.0"}, "pytorch_lightning"),
    ],
)
def test_only_a_supported_framework_is_tested(installed, expected, tmp_path, monkeypatch):
    pytest.importorskip("torch")
    from procguard.selftest.frameworks import find_framework

    for name, version in installed.items():
        (directory := tmp_path / f"{name}-{version}.dist-info").mkdir()
        (directory / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    with monkeypatch.context() as patch:
        patch.setattr("sys.path", [str(tmp_path)])
        found = find_framework()
    assert found == expected


@pytest.mark.release
def test_a_bug_in_resuming_and_a_bug_in_healing_each_fail_a_check(tmp_path):
    pytest.importorskip("torch")
    code, report = selftest(tmp_path, "--compile-backend=none", trainer="tests.selftest.faulty_trainer")
    failed = {(each["subject"], each["check"]) for each in report["checks"] if each["status"] == "failed"}
    assert code == 1 and {(WORLD, KILL), (REPLICAS, KILL)} <= failed


def test_a_directory_that_did_not_exist_is_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "FILES_MAX", 1)
    assert [row.status for row in storage.check_storage(tmp_path / "new" / "run")] == ["ok", "ok"]
    assert not any(tmp_path.iterdir())


def test_a_usage_error_leaves_an_earlier_report_intact(tmp_path):
    (report := tmp_path / "report.json").write_text("{}")
    result = subprocess.run(command("", f"--json={report}", "--compile-backend=typo"), check=False)
    assert (result.returncode, report.read_text()) == (2, "{}")
