"""Runs the script of docs/guides/custom-loop.md with two replicas, and then resumes it."""

from __future__ import annotations

import re
import time
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs.pages import code_blocks
from tests.forkserver import Child, ForkServer
from tests.lighthouse.running import Lighthouse

if find_spec("torch") is None:
    pytest.skip("PyTorch is not installed: pip install 'procguard[torch]'", allow_module_level=True)

DEADLINE_S = 120


@pytest.fixture
def forkserver():
    with closing(
        ForkServer("tests.script_forkserver", "torch._dynamo", "sklearn.datasets", environ={})
    ) as forkserver:
        yield forkserver


def test_two_replicas_finish_with_equal_weights_and_a_rerun_restores_them_from_the_checkpoint(
    forkserver: ForkServer, tmp_path: Path
) -> None:
    script = code_blocks("docs/guides/custom-loop.md", "python")[0]
    script, count = re.subn(r"(?m)^(STEPS, .*) = .*$", r"\1 = 20, 2, 10", script)
    assert count == 1, "the script no longer has the constants that this test shortens"
    (tmp_path / "train.py").write_text(script)
    with Lighthouse("--port=0", "--min-replicas=2").listening() as running:
        first, second = final_weights(forkserver, tmp_path, running.port, "0", "1")
    assert first == second
    assert (tmp_path / "checkpoint.pt").exists()
    with Lighthouse("--port=0").listening() as running:
        assert final_weights(forkserver, tmp_path, running.port, "0") == [first]


def final_weights(forkserver: ForkServer, directory: Path, port: int, *groups: str) -> list[str]:
    """Run one replica per group to completion, and return the weight sum that each printed last."""
    replicas = [Child(directory / f"{len(groups)}-{group}.log") for group in groups]
    for group, replica in zip(groups, replicas, strict=True):
        environ = {"PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{port}", "REPLICA_GROUP_ID": group}
        forkserver.start(replica, [str(directory), "train.py"], environ)
    deadline = time.monotonic() + DEADLINE_S
    while any(replica.code is None for replica in replicas):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    outputs = [replica.log.read_text() for replica in replicas]
    assert [replica.code for replica in replicas] == [0] * len(groups), outputs
    return [re.findall(r"(?m)^weights .*", output)[-1] for output in outputs]
