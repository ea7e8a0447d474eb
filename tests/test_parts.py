"""The pytest plugin that selects tests by their markers and by the run's seed."""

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

@pytest.mark.chaos
@pytest.mark.parametrize("case", range(50))
def test_chaos(case): pass

@pytest.mark.chaos
@pytest.mark.long
def test_long(): pass

def test_unmarked(): pytest.importorskip("a_missing_package")
"""
TABLE = """
import pytest

@pytest.mark.sample(1, per="row")
@pytest.mark.parametrize("column", "01234")
@pytest.mark.parametrize("row", "abcde")
def test_cell(row, column): pass
"""


def run_pytest(job, suite, *options, seed=1, name=""):
    job.write("test_suite.py", suite)
    command = sys.executable, "-m", "pytest", "-p", "tests.parts", "-q", *options, job.directory / name
    process = job.spawn(
        *command, cwd=REPOSITORY, PYTEST_DISABLE_PLUGIN_AUTOLOAD=1, PYTEST_ADDOPTS="", TEST_SEED=seed
    )
    process.wait()
    return process.output


@pytest.mark.parametrize(
    ("options", "names"),
    [
        (["--part=integrations"], ["marked"]),
        (["--part=rest"], ["marked", "slow"]),
        (["--part=slow", "--chaos-sample=9"], ["slow", "chaos"]),
        (["-m", "long"], ["long"]),
        ([], ["plain", "marked", "slow", "quick", "unmarked"]),
    ],
)
def test_options_select_tests_by_their_markers(job, options, names):
    listing = run_pytest(job, SUITE, "--collect-only", *options)
    assert re.findall(r"(?m)^\S*::test_([a-z]+)\S*$", listing) == names


@pytest.mark.parametrize(
    ("options", "summary"), [(["--part=core"], "1 failed, 2 passed"), ([], "4 passed, 1 skipped")]
)
def test_the_part_option_turns_a_skip_for_a_missing_package_into_a_failure(job, options, summary):
    assert summary in run_pytest(job, SUITE, *options)


def test_a_sample_covers_each_row_and_column_and_leaves_the_other_cells_to_chaos(job):
    def cells(*options, seed=1, name=""):
        listing = run_pytest(job, TABLE, "--collect-only", *options, seed=seed, name=name)
        assert f"TEST_SEED={seed} " in listing
        return set(re.findall(r"(?m)^\S*::test_cell\[(.)-(.)\]$", listing))

    chosen = cells()
    assert [sorted(each) for each in zip(*chosen, strict=True)] == [list("abcde"), list("01234")]
    assert chosen != cells(seed=2)
    others = cells("-m", "chaos")
    assert len(others) == 20 and not others & chosen
    assert cells(name="test_suite.py") == chosen | others


def test_three_seeds_in_a_row_run_each_rotating_test_once(job):
    marked = "@pytest.mark.slow\n@pytest.mark.rotating\ndef test_{}(): pass\n"
    suite = "import pytest\n" + "".join(map(marked.format, "abcdef"))
    runs = [
        re.findall(r"::test_(\w)$", run_pytest(job, suite, "--collect-only", seed=seed), re.MULTILINE)
        for seed in range(3)
    ]
    assert sorted(runs) == [["a", "d"], ["b", "e"], ["c", "f"]]
