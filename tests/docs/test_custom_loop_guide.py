"""The script of docs/guides/custom-loop.md, run as its reader would run it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs.pages import code_blocks
from tests.lighthouse.running import REPOSITORY, Lighthouse

if find_spec("torch") is None:
    pytest.skip("PyTorch is not installed: pip install 'procguard[torch]'", allow_module_level=True)

DEADLINE_S = 120


def test_replicas_agree_and_a_restart_restores_their_weights(tmp_path: Path) -> None:
    script = code_blocks("docs/guides/custom-loop.md", "python")[0]
    script, count = re.subn(r"(?m)^(STEPS, .*) = .*$", r"\1 = 20, 2, 10", script)
    assert count == 1, "what makes it short"
    (tmp_path / "train.py").write_text(script)
    with Lighthouse("--port=0", "--min-replicas=2").listening() as running:
        first, second = last_lines(tmp_path, running.port, "0", "1")
    assert first == second
    assert first.startswith("weights ")
    assert (tmp_path / "checkpoint.pt").exists()
    with Lighthouse("--port=0").listening() as running:
        assert last_lines(tmp_path, running.port, "0") == [first]


def last_lines(folder: Path, port: int, *groups: str) -> list[str]:
    environ = {
        **os.environ,
        "PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{port}",
        "PYTHONPATH": str(REPOSITORY),
        "OMP_NUM_THREADS": "1",
    }
    replicas = [
        subprocess.Popen(
            [sys.executable, "train.py"],
            cwd=folder,
            env={**environ, "REPLICA_GROUP_ID": group},
            stdout=subprocess.PIPE,
            text=True,
        )
        for group in groups
    ]
    try:
        outputs = [replica.communicate(timeout=DEADLINE_S)[0] for replica in replicas]
    finally:
        for replica in replicas:
            replica.kill()
    assert [replica.returncode for replica in replicas] == [0] * len(groups)
    return [output.splitlines()[-1] for output in outputs]
