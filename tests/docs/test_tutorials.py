"""Runs the tutorials in which all workers restart. ``test_quickstart`` runs the one with replicas."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import code_blocks
from tests.harness.job import Job
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

LOSS = r"loss'?:? '?\d"


@pytest.mark.subset("checkpointer-torch-150")
@pytest.mark.parametrize(
    ("name", "package", "steps"),
    [
        pytest.param("trainer", "transformers", 300, marks=pytest.mark.integration),
        ("checkpointer", "torch", 150),
        ("own-checkpoints", "torch", 150),
    ],
)
def test_tutorial_job_resumes_after_a_worker_is_killed_and_prints_the_documented_lines(
    name, package, steps, tmp_path
):
    pytest.importorskip(package)
    page = f"docs/getting-started/{name}.md"
    (script,), (launch, kill), (excerpt,) = (
        code_blocks(page, each, before="## Use your own script") for each in ("python", "bash", "text")
    )
    script, count = re.subn(r"(?m)^STEPS = \d+$", f"STEPS = {steps}", script)
    assert count == 1
    (tmp_path / "train.py").write_text(script)

    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with Job(tmp_path, PATH=path, PYTHONPATH=str(REPOSITORY), XDG_STATE_HOME=str(tmp_path)) as job:
        launcher = job.spawn("env", *launch.split(), stop_signal=signal.SIGTERM)
        launcher.expect(LOSS)
        subprocess.run(["sh", "-c", kill], cwd=tmp_path, check=True)
        output = launcher.finish()

    resumed = re.search(r"(?i)resum\w+ from [^\n]*?step (\d+)", output)
    assert resumed and 0 < int(resumed[1]) < steps, output
    for phrase in ("killed by SIGKILL", "Starting restart 1", "procguard-run: Finished", "weights "):
        assert phrase in excerpt and phrase in output, output
