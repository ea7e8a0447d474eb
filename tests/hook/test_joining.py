"""``procguard-run`` reports a script that never joins the job, or that has nothing to prepare."""

from __future__ import annotations

import pytest

from tests.harness.ports import reserve_ports

pytestmark = pytest.mark.slow


def console_of(job, script, *options):
    launcher = job.launch(script, f"--master-port={reserve_ports()}", *options)
    launcher.finish()
    return launcher.stderr.read()


def test_replicas_that_exit_without_joining_are_reported_once(job):
    (line,) = (each for each in console_of(job, "", "--replicas=2").splitlines() if "without joining" in each)
    assert "--auto-prepare" in line and "prepare()" in line


def test_auto_prepare_reports_a_script_without_a_trainer_and_imports_no_framework(job):
    script = "import sys\nassert not {'torch', 'lightning', 'transformers'} & sys.modules.keys()"
    output = console_of(job, script, "--auto-prepare", "--diagnosis=off", "--nproc-per-node=2")
    assert output.count("found nothing to prepare") == 1


@pytest.mark.slow
def test_an_unported_script_is_reported_at_its_first_optimizer_step(job, monkeypatch):
    pytest.importorskip("torch")
    script = """
import sys, torch
optimizer = torch.optim.SGD([torch.zeros(1)])
for step in range(2):
    optimizer.step()
    print("stepped", file=sys.stderr)
"""
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    output = console_of(job, script)
    assert output.count("without having joined") == 1
    assert output.index("without having joined") < output.index("stepped")


def test_replicas_fail_if_auto_prepare_has_nothing_to_prepare(job):
    launcher = job.launch("", f"--master-port={reserve_ports()}", "--replicas=2", "--auto-prepare")
    assert launcher.wait() == 2 and "The job fails, because --auto-prepare" in launcher.output
