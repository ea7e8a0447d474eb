"""A distribution is preloaded wherever it is installed, and a restart with slow imports says why."""

from __future__ import annotations

import json

import pytest

from procguard.agent.workers.preload_plan import Patch, Plan
from procguard.agent.workers.warm_policy import explain_restart
from procguard.hook.distributions import is_installed_module
from tests.agent.workers.test_import_order import STANDBY, WORKER, python
from tests.harness.waiting import until

FILES = {
    "base/__init__.py": "import base.part, single",
    "base/part.py": "def function(): pass",
    "single.py": "",
    "late.py": "import base",
    "unlisted.py": "",
}


def install(directory, files):
    """Lay out the files as ``pip install --target`` does."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    (directory / "base-1.0.dist-info").mkdir()
    (directory / "base-1.0.dist-info/RECORD").write_text("".join(f"{name},sha256=0,1\n" for name in files))


def test_only_the_files_that_a_distribution_lists_are_installed(tmp_path):
    install(tmp_path, FILES)
    modules = {"base": "base/__init__.py", "base.part": "base/part.py", "single": "single.py"}
    own = {"mine": "mine.py", "base.mine": "base/mine.py", "other.single": "other/single.py"}
    found = {
        name for name, file in (modules | own).items() if is_installed_module(name, f"{tmp_path}/{file}")
    }
    assert found == modules.keys()
    assert not is_installed_module("a.b.c", "c.py")


def test_a_patch_by_an_installed_module_that_the_hook_has_imported_does_not_end_the_preloading(tmp_path):
    """On Python 3.12, ``--auto-prepare`` imports ``typing_extensions``, which patches ``typing``."""
    install(tmp_path, FILES | {"single.py": "import typing; typing.patched = lambda: 1"})
    plan = Plan(["python", "train.py"], ["base", "single", "late"])
    plan.add([python(tmp_path, "import single\n" + WORKER.format(""))], [{}])
    assert not plan.patches
    assert "late" in {name for name, *_ in plan.request()["modules"]}


@pytest.mark.parametrize(
    ("line", "is_preloaded"),
    [
        ("import mine, unlisted", True),
        ("base.part.function = lambda: 1", False),
    ],
)
def test_packages_next_to_the_script_are_preloaded_and_its_own_modules_are_not(tmp_path, line, is_preloaded):
    install(tmp_path, FILES)
    (tmp_path / "mine.py").touch()
    plan = Plan(["python", "train.py"], ["base", "single", "late"])
    plan.add([python(tmp_path, WORKER.format(line))], [{}])
    names = {name for name, *_ in plan.request()["modules"]}
    assert names == {"base", "base.part", "single"} | ({"late"} if is_preloaded else set())
    assert list(plan.unlisted) == ["unlisted"] * is_preloaded
    unsafe, _ = python(tmp_path, STANDBY, json.dumps(plan.request()))
    assert not unsafe


def test_an_unlisted_dependency_outside_site_packages_is_not_preloaded(tmp_path):
    install(tmp_path, FILES)
    plan = Plan(["python", "train.py"], ["base", "late"])
    plan.add([python(tmp_path, WORKER.format(""))], [{}])
    unsafe, _ = python(tmp_path, STANDBY, json.dumps(plan.request()))
    assert "base imports single" in unsafe["base"]


@pytest.fixture
def plan():
    plan = Plan(["python", "train.py"])
    plan.add([{"modules": [], "own": ["mine"], "changes": [{}]}], [{}])
    plan.unlisted["kornia"] = None
    plan.unsafe["reader.config"] = "reader.config reads RANK at import"
    plan.patches[Patch("torch contains code from __main__")] = {"late"}
    return plan


@pytest.mark.parametrize(
    ("package", "expected"),
    [("mine", "your own code"), ("kornia", "--preload kornia"), ("reader", "RANK"), ("late", "__main__")],
)
def test_the_slowest_package_is_explained(plan, package, expected):
    assert expected in explain_restart(8.0, {"json": 0.5, package: 4.0}, plan, cold_cause="")


def test_a_cold_start_that_will_pass_gets_no_line():
    assert not explain_restart(8.0, {"kornia": 5.0}, None, cold_cause="")


def test_a_lasting_cause_of_cold_starts_comes_first(plan):
    assert explain_restart(8.0, {"kornia": 5.0}, plan, cold_cause="of a wrapper").endswith(
        "because of a wrapper"
    )


@pytest.mark.parametrize(
    ("restart_s", "import_s"),
    [(9.0, {"kornia": 4.0}), (2.0, {"kornia": 1.9}), (8.0, {"torch": 7.0}), (8.0, {})],
    ids=["less than half", "short", "the standby was not ready", "no answer"],
)
def test_other_restarts_get_no_line(plan, restart_s, import_s):
    assert not explain_restart(restart_s, import_s, plan, cold_cause="")


SCRIPT = """
import glob, os, time
import torch
from procguard import Checkpointer
import slow

restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
model = torch.nn.Linear(4, 4)
with Checkpointer(None, model, snapshot_every=1) as checkpointer:
    events = glob.glob("logs/*/events.jsonl")[0]
    while not (os.path.exists("explained") if restarts else "standby ready" in open(events).read()):
        checkpointer.end_step()
        time.sleep(0.1)
    if not restarts:
        os._exit(7)
"""
SLOW = """
import os, time
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    time.sleep(15)
import this_one_too
"""


@pytest.mark.release
def test_the_console_and_the_report_explain_a_slow_restart_once(job):
    pytest.importorskip("torch")
    install(job.directory, {"slow.py": SLOW, "this_one_too.py": ""})
    launcher = job.launch(SCRIPT, "--checkpoint-dir=run", "--log-dir=logs")
    until(lambda: "--preload slow" in launcher.stderr.text, within_s=300)
    (job.directory / "explained").touch()
    _, console = launcher.communicate(300)
    assert launcher.returncode == 0 and console.count("--preload slow") == 1, console
    assert "--preload slow" in (job.directory / "run/report.html").read_text()
