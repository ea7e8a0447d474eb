"""The pytest plugin that assigns each test to a tier."""

from __future__ import annotations

import re
import sys

import pytest

from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

SUITE = """
import pytest

def test_plain(): pass

@pytest.mark.integration
def test_marked(): pass

@pytest.mark.slow
class TestSlow:
    def test_slow(self): pass

    @pytest.mark.core
    def test_quick(self): pass

    @pytest.mark.release
    def test_costly(self): pass

def test_unmarked(): pytest.importorskip("a_missing_package")

@pytest.mark.py311("a_missing_package")
def test_peer(): pass
"""
TABLE = """
import pytest

@pytest.mark.subset({ids})
@pytest.mark.parametrize(("row", "column"), [(row, column) for row in "abcdef" for column in "012"])
def test_cell(row, column): pass
"""


def run_pytest(job, suite, *options, name="", **variables):
    job.write("test_suite.py", suite)
    command = sys.executable, "-m", "pytest", "-p", "tests.tiers", "-q", *options, job.directory / name
    process = job.spawn(
        *command, cwd=REPOSITORY, PYTEST_DISABLE_PLUGIN_AUTOLOAD=1, PYTEST_ADDOPTS="", **variables
    )
    process.wait()
    return process.output


def cells(job, *options, ids="", **keywords):
    listing = run_pytest(job, TABLE.format(ids=ids), "--collect-only", *options, **keywords)
    return re.findall(r"(?m)^\S*::test_cell\[(.-.)\]$", listing)


@pytest.mark.parametrize(
    ("options", "names"),
    [
        (["--tier=core"], ["plain", "quick", "unmarked"]),
        (["--tier=ci"], ["marked", "slow"]),
        (["--tier=release"], ["costly"]),
        (["--py311"], ["peer"]),
        (["--py311", "--tier=release"], []),
        (["--tier=all"], ["plain", "marked", "slow", "quick", "costly", "unmarked"]),
        ([], ["plain", "marked", "slow", "quick", "unmarked"]),
    ],
)
def test_each_test_is_in_the_tier_of_its_markers(job, options, names):
    listing = run_pytest(job, SUITE, "--collect-only", *options)
    assert re.findall(r"(?m)^\S*::test_([a-z]+)\S*$", listing) == names


@pytest.mark.parametrize(
    ("options", "summary"), [(["--require-dependencies"], "1 failed, 2 passed"), ([], "2 passed, 1 skipped")]
)
def test_a_required_package_fails_the_test_that_would_skip(job, options, summary):
    assert summary in run_pytest(job, SUITE, "--tier=core", *options)


@pytest.mark.parametrize(("options", "summary"), [(["--require-dependencies"], "1 error"), ([], "1 skipped")])
def test_a_package_that_needs_an_older_python_can_be_required_too(job, options, summary):
    assert summary in run_pytest(job, SUITE, "--py311", *options)


def test_a_subset_has_each_row_and_column_and_leaves_the_other_cells_to_the_release_check(job):
    chosen = cells(job)
    assert chosen == ["a-0", "b-1", "c-2", "d-0", "e-1", "f-2"]
    assert sorted(chosen + cells(job, "--tier=release")) == cells(job, "--tier=all")


def test_neither_the_seed_nor_the_command_line_changes_a_subset(job):
    assert cells(job, TEST_SEED=7, name="test_suite.py") == cells(job)
    assert cells(job, "--tier=release", name="test_suite.py::test_cell[b-0]") == ["b-0"]


def test_a_subset_can_name_its_cases_and_rejects_an_unknown_name(job):
    assert cells(job, ids="'c-1'") == ["c-1"]
    assert "test_cell has no case 'z-9'" in run_pytest(job, TABLE.format(ids="'z-9'"))
