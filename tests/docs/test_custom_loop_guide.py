"""Runs the script of docs/guides/custom-loop.md with two replicas, and then resumes it."""

from __future__ import annotations

import re
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs.pages import code_blocks
from tests.harness.forkserver import ForkServer
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow

if find_spec("torch") is None:
    pytest.skip("PyTorch is not installed: pip install '.[torch]'", allow_module_level=True)


@pytest.fixture
def forkserver():
    with closing(
        ForkServer("tests.harness.script_forkserver", "torch._dynamo", "sklearn.datasets")
    ) as forkserver:
        yield forkserver


@pytest.mark.release
def test_two_replicas_finish_with_equal_weights_and_a_rerun_restores_them_from_the_checkpoint(
    forkserver: ForkServer, job, tmp_path: Path
) -> None:
    script = code_blocks("docs/guides/custom-loop.md", "python")[0]
    script, count = re.subn(r"(?m)^(STEPS, .*) = .*$", r"\1 = 20, 2, 10", script)
    assert count == 1, "the script no longer has the constants that this test shortens"
    (tmp_path / "train.py").write_text(script)
    with Lighthouse("--port=0", "--min-replicas=2").listening() as running:
        first, second = final_weights(forkserver, job, running.port, "0", "1")
    assert first == second
    assert (tmp_path / "checkpoint.pt").exists()
    with Lighthouse("--port=0").listening() as running:
        assert final_weights(forkserver, job, running.port, "0") == [first]


def final_weights(forkserver: ForkServer, job, port: int, *groups: str) -> list[str]:
    """Run one replica per group to completion, and return the weight sum that each printed last."""
    start = partial(job.fork, forkserver, job.directory, "train.py", PROCGUARD_LIGHTHOUSE=f"127.0.0.1:{port}")
    replicas = [start(REPLICA_GROUP_ID=group) for group in groups]
    return [re.findall(r"(?m)^weights .*", replica.finish())[-1] for replica in replicas]
