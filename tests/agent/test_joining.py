"""``procguard-run`` reports a script that never joins the job, or that has nothing to prepare."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.lighthouse.running import free_ports


def run(tmp_path, script, *options):
    (tmp_path / "train.py").write_text(script)
    command = [
        sys.executable,
        "-m",
        "procguard.agent",
        f"--master-port={free_ports()}",
        *options,
        "train.py",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_replicas_that_exit_without_joining_are_reported_once(tmp_path):
    (line,) = (each for each in run(tmp_path, "", "--replicas=2").splitlines() if "without joining" in each)
    assert "--auto-prepare" in line and "prepare()" in line


def test_auto_prepare_reports_a_script_without_a_trainer_and_imports_no_framework(tmp_path):
    script = "import sys\nassert not {'torch', 'lightning', 'transformers'} & sys.modules.keys()"
    output = run(tmp_path, script, "--auto-prepare", "--diagnosis=off", "--nproc-per-node=2")
    assert output.count("found nothing to prepare") == 1


@pytest.mark.slow
def test_an_unported_script_is_reported_at_its_first_optimizer_step(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    script = """
import sys, torch
optimizer = torch.optim.SGD([torch.zeros(1)])
for step in range(2):
    optimizer.step()
    print("stepped", file=sys.stderr)
"""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    output = run(tmp_path, script)
    assert output.count("without having joined") == 1
    assert output.index("without having joined") < output.index("stepped")
