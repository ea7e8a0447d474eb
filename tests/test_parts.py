"""The ``--part`` pytest option, which splits the suite into core tests and third-party integration tests."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.lighthouse.running import DEADLINE_S, REPOSITORY
from tests.parts import INTEGRATIONS

SUITE = """
import pytest

def test_plain(): pass

@pytest.mark.integration
def test_marked(): pass

def test_unmarked(): pytest.importorskip("a_missing_package")
"""


@pytest.mark.parametrize("pattern", INTEGRATIONS)
def test_each_pattern_that_selects_integration_tests_matches_an_existing_file(pattern):
    assert list(REPOSITORY.glob(pattern.partition("::")[0]))


@pytest.mark.parametrize(
    ("options", "summary"),
    [
        (["--part=core"], "1 failed, 1 passed, 1 deselected"),
        (["--part=integrations", "--collect-only"], "1/3 tests collected"),
        ([], "2 passed, 1 skipped"),
    ],
)
def test_the_part_option_selects_tests_and_turns_a_missing_package_skip_into_a_failure(
    tmp_path, monkeypatch, options, summary
):
    """Run pytest on a small sample suite with the given options, and check its summary line."""
    (tmp_path / "test_suite.py").write_text(SUITE)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.parts",
        "-q",
        *options,
        tmp_path / "test_suite.py",
    ]
    ran = subprocess.run(
        command, cwd=REPOSITORY, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert summary in ran.stdout
