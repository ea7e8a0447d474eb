"""How the tests resume and inspect a stored job without replicas."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from procguard.main import main
from tests.compatibility.one_world import LAST_STEP
from tests.harness.ports import master_port

TOLERANCE = 1e-4
"""Allows for the float32 rounding of another CPU."""


def procguard(*words):
    result = CliRunner().invoke(main, [*map(str, words)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def resume_forked(job, forkserver, ranks, directory, *command, **variables):
    """Verify the checkpoints in ``directory/run``, run the ranks to their end, and return their output."""
    assert json.loads(procguard("checkpoints", "verify", directory / "run", "--json"))["ok"]
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": master_port(), "TORCHELASTIC_RUN_ID": "test"}
    variables |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, "GROUP_RANK": 0, "CHECKPOINTS": "run"}
    started = [
        job.fork(forkserver, directory, *command, RANK=rank, LOCAL_RANK=rank, **variables)
        for rank in range(ranks)
    ]
    assert job.wait(started) == [0] * ranks, job.logs()
    return "".join(process.output for process in started)


def assert_resumed_like_torchrun(directory, saved_step):
    """Each rank must have trained exactly the steps after ``saved_step``, and have torchrun's results."""
    for rank, expected in enumerate(json.loads((directory / "expected.json").read_text())):
        steps = [*map(int, (directory / f"steps-{rank}").read_text().split())]
        assert steps == [*range(saved_step + 1, LAST_STEP + 1)], f"rank {rank} trained the steps {steps}"
        result = json.loads((directory / f"result-{rank}.json").read_text())
        for name, values in expected.items():
            assert result[name] == pytest.approx(values, abs=TOLERANCE), (
                f"{name} of rank {rank}: {result[name]}, but torchrun has {values}"
            )
