"""The pytest plugin that divides the suite into ``make test`` and ``make test-integrations``.

A test belongs to the core unless ``INTEGRATIONS`` lists it or it has the ``integration`` marker. With
``--part``, a missing dependency is a failure, so that no test is skipped in both parts. Without the option,
tests skip what is not installed.
"""

from __future__ import annotations

import re
import shutil
from fnmatch import fnmatchcase
from importlib.util import find_spec

import pytest

INTEGRATIONS = (
    # Lightning, Transformers and Accelerate
    "tests/adapters/accelerate/*",
    "tests/adapters/lightning/*",
    "tests/adapters/transformers/*",
    "tests/adapters/test_framework_*",
    "tests/benchmarks/test_frameworks.py*",
    "tests/compatibility/test_framework_*",
    "tests/compatibility/test_public_api.py::*adapters.accelerate*",
    "tests/compatibility/test_public_api.py::*adapters.lightning*",
    "tests/compatibility/test_public_api.py::*adapters.transformers*",
    "tests/docs/test_frameworks_guide.py*",
    # Datasets and TorchData
    "tests/adapters/torch/*::test_parquet_shards_*",
    "tests/adapters/torch/*::*_stateful_data_loader*",
    "tests/benchmarks/test_page.py::*streaming*",
    # torchft
    "tests/benchmarks/test_quorum.py::test_a_small_quorum",
    "tests/benchmarks/test_torchft_coordination.py*",
    "tests/test_torchft*",
    # The browser
    "tests/web/test_api_page.py*",
    "tests/web/test_page*",
    # Slurm and promtool
    "tests/slurm/test_jobs.py*",
    "tests/slurm/test_runner.py*",
    "tests/deploy/test_alerts.py*",
)
"""Node ID patterns of the integration tests. ``--part=core`` does not import a file whose path matches."""

PACKAGES = (
    *("accelerate", "datasets", "lightning", "tensorboard", "torch", "torchdata", "torchft", "transformers"),
)
MISSING_PACKAGE = re.compile(r"could not import|pip install")
"""Matches the reason of a skip for a missing Python package."""


def is_integration(node_id: str) -> bool:
    return any(fnmatchcase(node_id, pattern) for pattern in INTEGRATIONS)


def missing_dependencies() -> list[str]:
    """Return what the integration tests need and this machine lacks."""
    from tests.slurm import cluster
    from tests.web import browser

    problems = [f"{name} is not installed" for name in PACKAGES if find_spec(name) is None]
    if not shutil.which("promtool"):
        problems.append("promtool is not installed (Debian: prometheus)")
    return [*problems, *filter(None, (browser.missing(), cluster.missing()))]


def pytest_addoption(parser):
    parser.addoption(
        "--part",
        choices=("core", "integrations", "all"),
        help="Run this part of the suite, and fail if one of its dependencies is missing.",
    )


def pytest_sessionstart(session):
    option = session.config.option
    runs_integrations = option.part in ("integrations", "all") and not option.collectonly
    if (
        runs_integrations
        and not hasattr(session.config, "workerinput")
        and (problems := missing_dependencies())
    ):
        raise pytest.UsageError("cannot run the integration tests:\n  " + "\n  ".join(problems))


def pytest_ignore_collect(collection_path, config):
    if config.option.part == "core" and collection_path.is_relative_to(config.rootpath):
        return is_integration(str(collection_path.relative_to(config.rootpath))) or None
    return None


def pytest_collection_modifyitems(config, items):
    if config.option.part not in ("core", "integrations"):
        return
    parts = {"core": [], "integrations": []}
    for item in items:
        integration = is_integration(item.nodeid) or item.get_closest_marker("integration")
        parts["integrations" if integration else "core"].append(item)
    items[:] = parts.pop(config.option.part)
    config.hook.pytest_deselected(items=parts.popitem()[1])


def fail_on_missing_package(report, config):
    if config.option.part and report.skipped and isinstance(report.longrepr, tuple):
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
