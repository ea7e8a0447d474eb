"""The ``--part`` pytest option, which splits the suite into core, slow and integration tests."""

from __future__ import annotations

import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.lighthouse.running import DEADLINE_S, REPOSITORY
from tests.parts import INTEGRATIONS, SLOW, kind_of, matches

SUITE = """
import pytest

def test_plain(): pass

@pytest.mark.integration
def test_marked(): pass

@pytest.mark.slow
def test_slow(): pass

def test_unmarked(): pytest.importorskip("a_missing_package")
"""


@pytest.mark.parametrize("pattern", INTEGRATIONS)
def test_each_pattern_that_selects_integration_tests_matches_an_existing_file(pattern):
    assert list(REPOSITORY.glob(pattern.partition("::")[0]))


@pytest.mark.parametrize("pattern", SLOW)
def test_each_slow_file_exists_and_has_the_tests_that_stay_in_the_core(pattern):
    sources = [path.read_text() for path in REPOSITORY.glob(pattern) if path.is_file()]
    defined = re.findall(r"def (test_\w+)", "".join(sources))
    assert defined
    for kept in SLOW[pattern]:
        assert any(matches(name, kept.partition("[")[0]) for name in defined), kept


@pytest.mark.parametrize(("case", "kind"), [("README-0", "core"), ("quickstart-0", "slow")])
def test_a_slow_file_keeps_only_the_listed_case_in_the_core(case, kind):
    name = f"test_script_from_the_docs_finishes[{case}]"
    node_id = f"tests/docs/test_scripts_survive_a_kill.py::{name}"
    assert kind_of(SimpleNamespace(name=name, nodeid=node_id, get_closest_marker=lambda _: None)) == kind


@pytest.mark.parametrize(
    ("options", "summary"),
    [
        (["--part=core"], "1 failed, 1 passed, 2 deselected"),
        (["--part=integrations", "--collect-only"], "1/4 tests collected"),
        (["--part=rest", "--collect-only"], "2/4 tests collected"),
        ([], "3 passed, 1 skipped"),
    ],
)
@pytest.mark.slow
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
