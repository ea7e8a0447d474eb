"""The pytest plugin that selects the tests of ``make test``, ``make test-rest`` and ``make chaos``.

A test's kind is the closest of its markers ``core``, ``slow`` and ``integration``, and ``core`` without any.
A ``chaos`` test runs only with ``-m chaos`` or as a part of ``--chaos-sample``. The marker ``sample`` makes
all but a few cases of a test or a module ``chaos`` tests. ``tests.harness.seeds`` decides which ones.
The marker ``rotating`` does the same to all but a third of the tests that have it. Neither marker applies to
a file that the command line names.

With ``--part``, a missing dependency is a failure, so that no test is skipped everywhere. Without the option,
tests skip what is not installed.
"""

from __future__ import annotations

import re
import shutil
from collections import defaultdict
from importlib.util import find_spec
from random import Random

import pytest

from tests.harness.seeds import SEED

KINDS = ("core", "slow", "integration")
PARTS = {
    "core": {"core"},
    "slow": {"slow"},
    "integrations": {"integration"},
    "rest": {"slow", "integration"},
    "all": set(KINDS),
}
"""The kinds of tests that each value of ``--part`` selects."""

ROTATION = 3
"""One in this many ``rotating`` tests runs."""

PACKAGES = (
    *("accelerate", "datasets", "lightning", "tensorboard", "torch", "torchdata", "torchft", "transformers"),
    *("jsonargparse", "peft", "sentence_transformers", "trl"),
    "obstore",
)
MISSING_PACKAGE = re.compile(r"could not import|pip install")
"""Matches the reason of a skip for a missing Python package."""
MODULE_OUTSIDE_CORE = re.compile(
    r"^pytestmark = \[?\s*pytest\.mark\.(slow|integration|chaos)\b", re.MULTILINE
)


def nonnegative(text):
    if not text.isdecimal():
        raise ValueError(text)
    return int(text)


def pytest_addoption(parser):
    parser.addoption(
        "--part",
        choices=list(PARTS),
        help="Run this part of the suite, and fail if one of its dependencies is missing.",
    )
    parser.addoption(
        "--chaos-sample",
        type=nonnegative,
        default=0,
        metavar="N",
        help="Also run one case each of N chaos tests, except for those that are marked `long`.",
    )


# --- Selection ---


def kind_of(item):
    kinds = [marker.name for marker in item.iter_markers() if marker.name in KINDS]
    return "integration" if "integration" in kinds else next(iter(kinds), "core")


def sampled(cases, random, count, per=None):
    """Return ``count`` of the cases, or ``count`` for each value of the parameter ``per``.

    Those values take turns with the test's other parameters, so that one run covers as many as it can.
    """
    groups = defaultdict(list)
    for case in cases:
        groups[id(case.callspec.params[per]) if per else None].append(case)
    order = random.sample(range(len(cases)), len(cases))
    chosen = []
    for group in groups.values():
        turns = [index for index in order if index < len(group)]
        start = len(chosen)
        chosen += [group[turns[(start + turn) % len(group)]] for turn in range(count)]
    return chosen


def apply_sample_markers(items):
    """A module's marker applies to its tests without their own, except for those of the core."""
    groups = defaultdict(list)
    for item in items:
        node, marker = next(item.iter_markers_with_node("sample"), (None, None))
        if marker and not item.get_closest_marker("chaos") and (node is item or kind_of(item) != "core"):
            groups[node.nodeid.partition("[")[0]].append(item)
    for name, cases in groups.items():
        marker = cases[0].get_closest_marker("sample")
        chosen = sampled(cases, Random(f"{SEED} {name}"), *marker.args, **marker.kwargs)
        for case in set(cases).difference(chosen):
            case.add_marker("chaos")


def apply_rotation(items):
    """The tests of a module with the marker take their turn together, since they may share a fixture."""
    groups = defaultdict(list)
    for item in items:
        node, _ = next(item.iter_markers_with_node("rotating"), (None, None))
        if node and kind_of(item) != "core":
            groups[node.nodeid.partition("[")[0]].append(item)
    for turn, name in enumerate(sorted(groups), SEED):
        for case in groups[name] if turn % ROTATION else ():
            case.add_marker("chaos")


def chaos_sample(items, count):
    """Choose tests first and cases second, so that a large table does not crowd out the other tests."""
    random, by_test = Random(SEED), defaultdict(list)
    for item in items:
        if item.get_closest_marker("chaos") and not item.get_closest_marker("long"):
            by_test[item.nodeid.partition("[")[0]].append(item)
    tests = list(by_test.values())
    return {random.choice(cases) for cases in random.sample(tests, min(count, len(tests)))}


@pytest.hookimpl(tryfirst=True)  # before pytest applies -m
def pytest_collection_modifyitems(config, items):
    named = {config.invocation_params.dir / each.partition("::")[0] for each in config.args}
    unnamed = [item for item in items if item.path not in named]
    apply_sample_markers(unnamed)
    apply_rotation(unnamed)
    kinds, extra = PARTS[config.option.part or "all"], chaos_sample(items, config.option.chaos_sample)
    selected, deselected = [], []
    for item in items:
        is_wanted = kind_of(item) in kinds and (
            config.option.markexpr or not item.get_closest_marker("chaos")
        )
        (selected if is_wanted or item in extra else deselected).append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)


def pytest_ignore_collect(collection_path, config):
    """Do not import a module without core tests for ``make test``. Its imports may be slow or missing."""
    if config.option.part == "core" and collection_path.match("test_*.py"):
        source = collection_path.read_text(encoding="utf-8")
        return (bool(MODULE_OUTSIDE_CORE.search(source)) and "pytest.mark.core" not in source) or None
    return None


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"TEST_SEED={SEED} repeats this run's cases.")


# --- Missing dependencies ---


def missing_dependencies() -> list[str]:
    """Return what the integration tests need and this machine lacks."""
    from nemesis.bucket import minio
    from tests.slurm import cluster
    from tests.web import browser

    problems = [f"{name} is not installed" for name in PACKAGES if find_spec(name) is None]
    if not shutil.which("promtool"):
        problems.append("promtool is not installed (Debian: prometheus)")
    return [*problems, *filter(None, (browser.missing(), cluster.missing(), minio.missing()))]


def pytest_sessionstart(session):
    option = session.config.option
    runs_integrations = "integration" in PARTS.get(option.part, ()) and not option.collectonly
    if (
        runs_integrations
        and not hasattr(session.config, "workerinput")
        and (problems := missing_dependencies())
    ):
        raise pytest.UsageError("cannot run the integration tests:\n  " + "\n  ".join(problems))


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
