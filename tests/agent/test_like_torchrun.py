"""Scripts written for torchrun work unchanged under its replacement, ``procguard-run``."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

SCRIPTS = Path(__file__).parent / "scripts"
LAUNCHERS = ("torch.distributed.run", "procguard.agent")


def run(launcher: str, directory: Path, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", launcher, *words],
        cwd=SCRIPTS,
        capture_output=True,
        text=True,
        check=False,
        timeout=LONG_DEADLINE_S,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY), "TMPDIR": str(directory), **variables},
    )


@pytest.mark.release
def test_a_failing_ddp_script_gives_the_same_output_and_error_file_as_under_torchrun(tmp_path: Path) -> None:
    found = []
    for launcher in LAUNCHERS:
        path = tmp_path / f"{launcher}.json"
        finished = run(
            launcher, tmp_path, "--nproc-per-node=2", "train_ddp.py", "1", TORCHELASTIC_ERROR_FILE=str(path)
        )
        assert finished.returncode == 1
        results = re.findall(
            r"^rank (\d) of 2: sum 3, weights (\S+), \['1'\]$", finished.stdout, re.MULTILINE
        )
        (first, first_weights), (second, second_weights) = sorted(results)
        assert (first, second) == ("0", "1")
        assert first_weights == second_weights
        assert "ValueError: rank 1 failed on request" in finished.stderr
        message = json.loads(path.read_text())["message"]
        error = message["message"], message["errorCode"], message["extraInfo"]["py_callstack"]
        assert error[:2] == ("ValueError: rank 1 failed on request", 1), f"{launcher}: {finished.stderr}"
        assert re.search(r'train_ddp\.py", line \d+, in main', error[2])
        found.append((sorted(finished.stdout.splitlines()), error))
    under_torchrun, under_procguard = found
    assert under_procguard == under_torchrun


def test_a_worker_is_killed_and_reported_as_hung_when_its_torchelastic_file_timer_expires(
    tmp_path: Path,
) -> None:
    variables = {"TORCHELASTIC_ENABLE_FILE_TIMER": "1"}
    finished = run("procguard.agent", tmp_path, "hang.py", **variables)
    assert finished.returncode == 137
    assert "rank 0 works\n" in finished.stdout
    assert "First observed failure on rank 0:\n\n  reason:     hung: its timer" in finished.stderr
