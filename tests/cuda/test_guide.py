"""The script of docs/guides/gpus.md survives a kill, with the result of torchrun."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import code_blocks
from tests.harness.job import TORCHRUN, Job
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.release

PROLOGUE = """
import os, signal
from torch.optim.optimizer import register_optimizer_step_pre_hook
from tests.cuda.emulator import kernels

def kill_once(*_):
    is_victim = os.environ["RANK"] == os.environ.get("VICTIM")
    if is_victim and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and checkpointer.step == 30:
        os.kill(os.getpid(), signal.SIGKILL)

kernels.register()
register_optimizer_step_pre_hook(kill_once)
"""


@pytest.fixture
def job(tmp_path):
    # The quick start skips the garbage collection at exit, after which Triton reports leaks.
    with Job(tmp_path, PYTHONPATH=REPOSITORY, TEST_QUICK_START="") as job:
        yield job


def test_the_first_script_resumes_with_its_average_on_the_gpu(job):
    script = PROLOGUE + code_blocks("docs/guides/gpus.md", "python")[0]
    options = "--standalone", "--nproc-per-node=3"
    output = job.launch(script, *options, "--checkpoint-dir=run1", VICTIM=2).finish()
    expected = job.launch(script, *options, launcher=TORCHRUN, PROCGUARD_CHECKPOINT_DIR="reference").finish()
    assert "Resumed from step" in output and "1 failure" in output, output
    assert "leaked" not in output
    [result] = re.findall(r"average weight: \S+", expected)
    assert result in output
