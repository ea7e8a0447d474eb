"""The pytest plugin that assigns each test to one tier: ``core``, ``ci`` or ``release``.

Only a test's markers and parameters decide its tier. See ``docs/project/testing.md``.
"""

from __future__ import annotations

import re
import shutil
from collections import Counter
from importlib.util import find_spec

import pytest

TIERS = ("core", "ci", "release")
DEFAULT_TIERS = ("core", "ci")

PACKAGES = (
    *("accelerate", "datasets", "lightning", "tensorboard", "torch", "torchdata", "transformers"),
    *("jsonargparse", "optuna", "peft", "sentence_transformers", "trl"),
    "obstore",
)
MISSING_PACKAGE = re.compile(r"could not import|pip install")
"""Matches the reason of a skip for a missing Python package."""
MODULE_OUTSIDE_CORE = re.compile(
    r"^pytestmark = \[?\s*pytest\.mark\.(slow|integration|py311|release)\b", re.MULTILINE
)


def pytest_addoption(parser):
    parser.addoption(
        "--tier",
        action="append",
        choices=[*TIERS, "all"],
        help="Run the tests of this tier. May be repeated (default: core and ci).",
    )
    parser.addoption(
        "--py311",
        action="store_true",
        help="Run only the tests whose packages have no build for Python 3.15. Otherwise they are left out.",
    )
    parser.addoption(
        "--require-dependencies",
        action="store_true",
        help="Fail instead of skipping the tests whose packages or programs are missing.",
    )


# --- Selection ---


def tier_of(item):
    markers = [marker.name for marker in item.iter_markers()]
    if "release" in markers:
        return "release"
    if {"integration", "py311", "alone"}.intersection(markers):
        return "ci"
    closest = next((name for name in markers if name in ("core", "slow")), "core")
    return "ci" if closest == "slow" else "core"


def values_of(case):
    """Return a case's row and column, as pairs of a parameter's name and its value."""
    return [(name, repr(value)) for name, value in case.callspec.params.items()]


def covering(cases):
    """Return few cases that together have each value of each parameter.

    Each round takes the case with the most new values. In a tie, it takes the one whose values are least
    used, so that the rows of a long table are spread over its columns.
    """
    values = {case: values_of(case) for case in cases}
    uses = Counter()

    def new_values(case):
        return sum(1 for value in values[case] if not uses[value])

    def merit(case):
        return new_values(case), -sum(uses[value] for value in values[case])

    chosen = []
    while new_values(best := max(cases, key=merit)):
        chosen.append(best)
        uses.update(values[best])
    return chosen


def named(cases, ids):
    by_id = {case.callspec.id: case for case in cases}
    if unknown := [name for name in ids if name not in by_id]:
        pytest.fail(
            f"{cases[0].originalname} has no case {unknown[0]!r}. Give `subset` some of {list(by_id)}.",
            pytrace=False,
        )
    return [by_id[name] for name in ids]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Apply ``subset``. This hook sees all cases of a function, whichever the command line selects."""
    cases = yield
    if isinstance(cases, list) and cases and (marker := cases[0].get_closest_marker("subset")):
        chosen = named(cases, marker.args) if marker.args else covering(cases)
        for case in set(cases).difference(chosen):
            case.add_marker("release")
    return cases


def needs_py311(item):
    return item.get_closest_marker("py311") is not None


def is_selected(item, option):
    tiers = option.tier or DEFAULT_TIERS
    return needs_py311(item) == option.py311 and ("all" in tiers or tier_of(item) in tiers)


def pytest_collection_modifyitems(config, items):
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item, config.option)])
    items[:] = [item for item in items if is_selected(item, config.option)]


def pytest_ignore_collect(collection_path, config):
    """Do not import a module that has none of the selected tests. Its imports may be slow or missing."""
    if config.option.py311 and collection_path.match("test_*.py"):
        return "pytest.mark.py311" not in collection_path.read_text(encoding="utf-8") or None
    if config.option.tier == ["core"] and collection_path.match("test_*.py"):
        source = collection_path.read_text(encoding="utf-8")
        return (bool(MODULE_OUTSIDE_CORE.search(source)) and "pytest.mark.core" not in source) or None
    return None


def pytest_terminal_summary(terminalreporter, config):
    deselected = terminalreporter.stats.get("deselected", ())
    if not config.option.tier and any(tier_of(item) == "release" for item in deselected):
        terminalreporter.write_line("Add --tier=all to include the tests of the release check.")
    if not config.option.py311 and any(map(needs_py311, deselected)):
        terminalreporter.write_line("Run make test-py311 for the tests that need an older Python.")


# --- Missing dependencies ---


def missing_dependencies() -> list[str]:
    """Return what the integration tests need and this machine lacks."""
    from stress.nemesis.bucket import minio
    from tests.slurm import cluster
    from tests.web import browser

    problems = [f"{name} is not installed" for name in PACKAGES if find_spec(name) is None]
    if not shutil.which("promtool"):
        problems.append("promtool is not installed (Debian: prometheus)")
    return [*problems, *filter(None, (browser.missing(), cluster.missing(), minio.missing()))]


def pytest_sessionstart(session):
    option = session.config.option
    runs_integrations = option.tier != ["core"] and not option.py311 and not option.collectonly
    if (
        runs_integrations
        and option.require_dependencies
        and not hasattr(session.config, "workerinput")
        and (problems := missing_dependencies())
    ):
        raise pytest.UsageError("cannot run the integration tests:\n  " + "\n  ".join(problems))


def pytest_runtest_setup(item):
    # Importing torchft takes seconds, and most of its tests do that only in subprocesses.
    for marker in item.iter_markers("py311"):
        (module,) = marker.args
        if find_spec(module) is None:
            pytest.skip(f"could not import {module}, which make test-py311 installs")


def fail_on_missing_package(report, config):
    if config.option.require_dependencies and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if MISSING_PACKAGE.search(reason):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nMark a test that needs more than PyTorch as `integration`."
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return fail_on_missing_package((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return fail_on_missing_package((yield), collector.config)
