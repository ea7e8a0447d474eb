"""The installed core works without PyTorch. ``python -m tests.environments`` runs these tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.docs.test_scripts_survive_a_kill import assert_survives
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S


def test_jobs_use_the_installed_wheel_as_a_user_who_cannot_write_to_it(tmp_path):
    command = [sys.executable, "-c", "import procguard; print(procguard.__path__[0])"]
    package = Path(subprocess.check_output(command, cwd=tmp_path, text=True).strip())
    assert package.is_relative_to(sys.prefix)
    assert os.geteuid() != 0 and not os.access(package, os.W_OK)


def test_the_demo_recovers_from_its_kill(tmp_path):
    subprocess.run(["procguard", "demo"], cwd=tmp_path, timeout=LONG_DEADLINE_S, check=True)


def test_the_numpy_example_finishes_with_equal_weights_after_a_kill(tmp_path):
    assert_survives(tmp_path, REPOSITORY / "examples/train_digits.py", "--steps=8")
