"""The parts of the release check cover each test once."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import REPOSITORY
from tests.release_check import PARTS, TEST_PATHS, commands, main, paths_of


@pytest.mark.slow
def test_pytest_collects_each_file_in_exactly_one_part(job):
    directories = [path for paths in TEST_PATHS.values() for path in paths]
    assert all((REPOSITORY / directory).is_dir() for directory in directories)
    files = [f"{directory}/test_{index}.py" for index, directory in enumerate([*directories, "tests/new"])]
    for name in files:
        (job.directory / name).parent.mkdir(parents=True, exist_ok=True)
        Path(job.directory, name).write_text("def test(): pass")
    collected = []
    for part in TEST_PATHS:
        command = sys.executable, "-m", "pytest", "-q", "--collect-only", *paths_of(part)
        listing = job.spawn(*command, PYTEST_DISABLE_PLUGIN_AUTOLOAD=1, PYTEST_ADDOPTS="").finish()
        collected += [line.partition("::")[0] for line in listing.splitlines() if "::" in line]
    assert sorted(collected) == sorted(files)


def test_only_the_generated_trainings_the_fuzzers_and_nemesis_depend_on_the_seed():
    assert [part for part in PARTS if [*commands(part, 1, 2)] != [*commands(part, 2, 2)]] == [
        "generated",
        "fuzz",
        "nemesis",
    ]


def test_a_failed_part_fails_the_check_and_the_others_still_run(monkeypatch, capsys):
    monkeypatch.setattr(subprocess, "call", lambda command: int("stress.fuzz.live" in command))
    assert main(["fuzz", "rest"]) == 1
    output = capsys.readouterr().out
    assert "fuzz: failed" in output and "rest: passed" in output
