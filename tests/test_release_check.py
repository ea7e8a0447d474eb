"""The release check selects its sample from the seed, and stops when its time is used."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys

import pytest

from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S
from tests.release_check import commands


def planned(seed, budget_s):
    minutes = itertools.count(step=60)
    return list(commands(seed, budget_s, [], lambda: next(minutes)))


def test_a_larger_budget_extends_the_nemesis_jobs_of_the_same_seed():
    short, long = planned(7, 1)[2:], planned(7, 1200)[2:]
    assert len(short) < len(long) and long[: len(short)] == short != planned(8, 1)[2:]
    assert [words[1] for words in short[:4]] == ["--checkpoints", "--overlap", "--one-world", "--seed"]


@pytest.mark.slow
def test_the_seed_selects_the_tests_that_run_before_the_time_is_used(tmp_path, monkeypatch):
    suite = tmp_path / "test_suite.py"
    suite.write_text("".join(f"def test_{number}(): pass\n" for number in range(50)))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def sampled(seed):
        options = "-v", "-p", "tests.release_check", f"--sample-seed={seed}", "--sample-seconds=0"
        command = [sys.executable, "-m", "pytest", *options, suite]
        output = subprocess.check_output(command, cwd=REPOSITORY, text=True, timeout=DEADLINE_S)
        assert "1 passed, 49 skipped" in output
        return re.findall(r"(test_\d+) PASSED", output)

    assert sampled(1) == sampled(1) != sampled(2)
