"""The launcher says when ``--checkpoint-dir`` protects nothing, and why a restart could not resume."""

from __future__ import annotations

import shlex
import sys
from datetime import timedelta

import pytest

from procguard.agent.command_line.options import parse
from procguard.agent.group import protection
from procguard.agent.group.protection import Evidence, advice
from procguard.errors import UsageError
from procguard.snapshots.options import CheckpointOptions

TRAINS = """
import os, time, torch
torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()
while not os.path.exists("done"):
    time.sleep(0.05)
"""
GUARDS = """
import os
os.mkdir("output")
import torch
from procguard.adapters.torch import Checkpointer
checkpointer = Checkpointer(None, torch.nn.Linear(1, 1))
checkpointer.end_step()
os._exit(7)
"""


@pytest.mark.parametrize(
    ("evidence", "auto_prepare", "expected"),
    [
        (Evidence(has_torch=True, running_s=300), True, ""),
        (Evidence(has_torch=True, running_s=601), True, protection.NO_TRAINER),
        (Evidence(has_torch=True, lacks_hook=True), True, protection.HOOK_LOST),
        (Evidence(has_torch=True, lacks_hook=True), False, ""),  # a Checkpointer needs no hook
        (Evidence(has_torch=True, lacks_hook=True, has_finished=True), False, protection.ADD_FRONT_END),
        (Evidence(has_updated=True), False, protection.ADD_FRONT_END),
        (Evidence(has_finished=True), False, ""),
    ],
)
def test_advice_waits_for_evidence(evidence, auto_prepare, expected):
    assert advice(evidence, auto_prepare=auto_prepare) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrapper", "options", "fix"),
    [("export PYTHONPATH=$PWD", ["--auto-prepare"], "extend PYTHONPATH"), ("", [], "Add --auto-prepare")],
)
def test_an_unprotected_job_is_told_while_it_runs(job, wrapper, options, fix):
    pytest.importorskip("torch")
    job.write("train.py", TRAINS)
    script = job.write("train.sh", f"#!/bin/sh\n{wrapper}\n{shlex.quote(sys.executable)} train.py\n")
    script.chmod(0o700)
    running = job.launch(script, "--checkpoint-dir=run", "--no-python", *options)
    running.expect(f"{protection.NOTHING_SAVED} so far.*{fix}")
    job.write("done")
    assert protection.NOTHING_SAVED in running.finish().splitlines()[-1]


@pytest.mark.slow
def test_a_guard_against_overwriting_is_explained_once(job):
    pytest.importorskip("torch")
    running = job.launch(GUARDS, "--checkpoint-dir=run")
    assert running.wait() == 1
    assert running.output.count(protection.FAILED_BEFORE_RESUME) == 1
    assert protection.NOTHING_SAVED not in running.output


@pytest.mark.slow
def test_a_missing_package_names_python_exec(job):
    running = job.launch("import installed_elsewhere", "--checkpoint-dir=run")
    assert running.wait() == 1
    assert "PYTHON_EXEC" in running.output and protection.FAILED_BEFORE_RESUME not in running.output


@pytest.mark.parametrize(("text", "value"), [("500", 500), ("1.5h", timedelta(minutes=90))])
def test_the_launchers_interval_applies_unless_the_script_sets_one(monkeypatch, tmp_path, text, value):
    monkeypatch.setenv("PROCGUARD_CHECKPOINT_EVERY", text)
    assert CheckpointOptions.pop_from({"checkpoint_dir": tmp_path}).checkpoint_every == value
    assert (
        CheckpointOptions.pop_from({"checkpoint_dir": tmp_path, "checkpoint_every": 3}).checkpoint_every == 3
    )


@pytest.mark.parametrize("text", ["0", "0s", "1.5", "-3", "often", ""])
def test_an_invalid_interval_names_the_option_and_the_value(text):
    with pytest.raises(UsageError, match=f"--checkpoint-every: '{text}'.*10m"):
        parse([f"--checkpoint-every={text}", "train.py"], {})


@pytest.mark.parametrize("option", ["--c", "--checkpoint"])
def test_released_abbreviations_still_mean_the_directory(option):
    assert parse([option, "/run1", "train.py"], {}).options["checkpoint_dir"] == "/run1"
