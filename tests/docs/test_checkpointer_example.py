"""Runs examples/train_with_checkpointer.py through a kill, and in the README's rehearsal."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import code_blocks, text_of
from tests.harness.job import PROCGUARD_RUN, TORCHRUN
from tests.harness.process import REPOSITORY

pytest.importorskip("torch")

EXAMPLE = text_of("examples/train_with_checkpointer.py")

KILL_RANK_1_ONCE = """
import itertools, signal
from torch.optim.optimizer import register_optimizer_step_pre_hook

def kill_in_the_third_epoch(*_, updates=itertools.count(1)):
    if next(updates) == 33 and dist.get_rank() == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)

register_optimizer_step_pre_hook(kill_in_the_third_epoch)
"""


def without_procguard(script):
    script = script.replace("from procguard import Checkpointer", "")
    script = re.sub(r"with Checkpointer\(.*", "if True:", script)
    script = script.replace("checkpointer.epochs(", "range(")
    # Plain PyTorch can abort if Python shuts down directly after a backward pass with Gloo.
    return f"{script}\nprint(flush=True)\nos._exit(0)\n"


def weights_in(output):
    (digest,) = re.findall(r"weights ([0-9a-f]{16})", output)
    return digest


@pytest.mark.release
@pytest.mark.slow
def test_three_ranks_end_with_the_weights_of_torchrun_after_a_kill(job):
    ranks = "--nproc-per-node=3"
    plain = job.launch(without_procguard(EXAMPLE), ranks, "--standalone", launcher=TORCHRUN).finish()
    with_kill = EXAMPLE.replace("if __name__", KILL_RANK_1_ONCE + "if __name__")
    killed = job.launch(with_kill, ranks, "--checkpoint-dir=run1").finish()

    assert "was killed by SIGKILL" in killed
    assert re.search(r"Resumed from step [1-9]", killed)
    assert weights_in(killed) == weights_in(plain)


@pytest.mark.release
def test_the_rehearsal_prints_the_lines_of_the_readme(job):
    (documented,) = (block for block in code_blocks("README.md", "text") if "--rehearse" in block)
    command, *lines = documented.splitlines()
    (job.directory / "examples").symlink_to(REPOSITORY / "examples")
    rehearsal = job.spawn(*PROCGUARD_RUN, *command.removeprefix("$ procguard-run").split())

    assert rehearsal.wait(900) == 0, rehearsal.output
    printed = re.sub(r"\d+", "N", rehearsal.output)  # the step of the preemption varies
    assert [line for line in lines if re.sub(r"\d+", "N", line) not in printed] == []
