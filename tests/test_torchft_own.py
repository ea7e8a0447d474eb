"""Run torchft's own Manager, LocalSGD and DiLoCo tests with ProcGuard as the coordination backend."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import REPOSITORY
from tests.harness.torchft_releases import RELEASES, environment_with
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = [pytest.mark.py311("torchft"), pytest.mark.parametrize("release", RELEASES)]


def passed(tmp_path: Path, release: str, which: str, *modules: str) -> int:
    """Run the torchft tests that match the ``-k`` expression, and return how many passed.

    They run serially, because they choose their own ports.
    """
    ran = subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q", "-p", "tests.on_procguard", "-p", "no:cacheprovider"),
            *("-p", "no:warnings", "-c", os.devnull, "--rootdir", str(tmp_path)),
            *("-k", which, "--pyargs", *(f"torchft.{module}" for module in modules)),
        ],
        check=False,
        cwd=REPOSITORY,
        env=os.environ | environment_with(release),
        capture_output=True,
        text=True,
        timeout=LONG_DEADLINE_S,
    )
    assert ran.returncode == 0, ran.stdout[-4000:] + ran.stderr[-2000:]
    found = re.search(r"(\d+) passed", ran.stdout)
    assert found is not None, ran.stdout[-2000:]
    return int(found[1])


TIMING_SENSITIVE = "upscale or TestLighthouse"
"""Tests that need an idle machine: their lighthouse waits only 0.1 s for a busy replica."""


@pytest.mark.alone  # their lighthouse waits only 0.1 s for a replica
@pytest.mark.release
def test_torchft_manager_tests_pass(tmp_path: Path, release: str) -> None:
    assert (
        passed(tmp_path, release, f"not ({TIMING_SENSITIVE})", "coordination_test", "manager_integ_test")
        >= 1 + 7
    )


@pytest.mark.alone  # their lighthouse waits only 0.1 s for a replica
@pytest.mark.release
def test_torchft_local_sgd_and_diloco_tests_pass(tmp_path: Path, release: str) -> None:
    assert passed(tmp_path, release, f"not ({TIMING_SENSITIVE})", "local_sgd_integ_test") >= 16


@pytest.mark.alone  # their lighthouse waits only 0.1 s for a replica
@pytest.mark.release
def test_torchft_tests_of_the_lighthouse_and_of_adding_replicas_mid_training_pass(
    tmp_path: Path, release: str
) -> None:
    assert passed(tmp_path, release, TIMING_SENSITIVE, "lighthouse_test", "local_sgd_integ_test") >= 4 + 12
