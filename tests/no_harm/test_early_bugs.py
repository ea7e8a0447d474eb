"""A script with a bug in its first steps gets three immediate restarts, and then fails."""

from __future__ import annotations

import pytest

from tests.lighthouse.recovery.test_policy import START_S, Job

SCRIPT = """
import torch
from procguard import Checkpointer

print(file=open("starts", "a"), flush=True)
with Checkpointer(state={"net": torch.nn.Linear(4, 1)}) as checkpointer:
    if not checkpointer.step:
        checkpointer.end_step()
    raise KeyError("label")
"""


@pytest.mark.parametrize("trained_s", [0.0, 1.0, START_S])
def test_a_job_that_has_trained_no_longer_than_a_restart_takes_never_pauses(trained_s):
    job = Job()
    job.fail(trained_s)
    assert [decision.pause_s for decision in job.restarts_until_the_end()] == [0, 0, 0]


@pytest.mark.slow
def test_a_bug_in_the_second_step_fails_the_launch_without_a_pause(job):
    pytest.importorskip("torch")
    launcher = job.launch(SCRIPT, "--checkpoint-dir=run", "--no-warm-restart")
    assert launcher.wait() == 1, job.logs()
    assert (job.directory / "starts").read_text().count("\n") == 4
    assert "Restarting in" not in launcher.output and "KeyError" in launcher.output
