"""A package is not preloaded if the script may have changed how it is imported."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from procguard.agent.workers.preload_plan import Plan
from tests.harness.process import REPOSITORY

PACKAGES = {
    "base": "def function(): pass",
    "late": "from base import function\ntry: import optional\nexcept ImportError: pass",
    "optional": "",
    "bystander": "from base import function",
    "patcher": "import base, functools; base.function = functools.wraps(base.function)(lambda: 1)",
    "unsloth": "",
    "keeper": "import os; PID = os.getpid()",
    "reader": "import pathlib; SETTING = pathlib.Path('setting').read_text()",
}
WORKER = """
import json, os, sys
from procguard.hook.import_log import ImportLog
log = ImportLog()
import base
{}
import late
print(json.dumps(log.report()))
"""
WORKER_WITH_TRAINERS = """
import json
from procguard.hook.import_log import ImportLog
log = ImportLog()
import {}
print(json.dumps(log.report()))
"""
STANDBY = """
import json, sys
from procguard.hook.preload import Preloader
preloader = Preloader()
print(json.dumps([preloader.load(json.loads(sys.argv[1])), preloader.versions]))
"""


def python(directory, *arguments):
    environment = os.environ | {"PYTHONPATH": f"{directory}/site-packages:{REPOSITORY}"}
    command = [sys.executable, "-S", "-c", *arguments]
    return json.loads(subprocess.check_output(command, cwd=directory, env=environment))


def plan_for(directory, line):
    (directory / "site-packages").mkdir()
    (directory / "setting").touch()
    for name, text in PACKAGES.items():
        (directory / f"site-packages/{name}.py").write_text(text)
    plan = Plan(["python", "train.py"], ["base", "late", "optional", "keeper", "reader"])
    plan.add([python(directory, WORKER.format(line))], [{}])
    return plan


@pytest.mark.parametrize(
    ("line", "is_preloaded"),
    [
        ("import bystander", True),
        ("import builtins; builtins.print = lambda text, old=print: old(text)", True),
        ("import patcher", False),
        ("import unsloth", False),
        ("base.function = lambda: 1", False),
        ("import late\nbase.function = lambda: 1", True),
        ("class Finder:\n  def find_spec(*_): pass\nsys.meta_path.append(Finder())", False),
        ("sys.stderr = open('log', 'w')", False),
    ],
)
def test_preloading_ends_at_the_first_patch(tmp_path, line, is_preloaded):
    names = [name for name, *_ in plan_for(tmp_path, line).request()["modules"]]
    assert ("base" in names, "late" in names) == (True, is_preloaded)


def test_the_standby_notices_blocked_packages_stored_pids_and_files_that_imports_read(tmp_path):
    plan = plan_for(tmp_path, "sys.modules['optional'] = None; import keeper, reader")
    unsafe, versions = python(tmp_path, STANDBY, json.dumps(plan.request()))
    assert unsafe.keys() == {"optional", "late", "keeper"}
    assert str(tmp_path / "setting") in versions


@pytest.mark.parametrize(
    ("body", "is_safe"),
    [
        ("open('built', 'w').close()", True),
        ("open('built', 'w').close(); raise KeyError", True),
        (
            "open('built', 'w').close(); Thread(target=Event().wait, daemon=True).start()",
            False,
        ),
    ],
)
def test_the_standby_builds_the_conversion_table_of_transformers_like_an_import(tmp_path, body, is_safe):
    name = "transformers.conversion_mapping"
    plan_for(tmp_path, "")
    (package := tmp_path / "site-packages/transformers").mkdir()
    (package / "__init__.py").touch()
    source = f"from threading import Event, Thread\ndef get_checkpoint_conversion_mapping(model_type): {body}"
    (package / "conversion_mapping.py").write_text(source)
    plan = Plan(["python", "train.py"], ["transformers"])
    plan.add([python(tmp_path, WORKER.format(f"import {name}"))], [{}])
    unsafe, _ = python(tmp_path, STANDBY, json.dumps(plan.request()))
    assert (tmp_path / "built").exists()
    assert (name not in unsafe) == is_safe


@pytest.mark.integration
def test_the_installed_trainers_and_all_that_they_import_can_be_preloaded(tmp_path):
    """A new release of any dependency can import a package that the allowlist lacks."""
    trainers = "transformers.trainer", "lightning.pytorch.trainer.trainer"

    def run(program, text=""):
        output = subprocess.check_output([sys.executable, "-c", program], input=text, text=True, cwd=tmp_path)
        return json.loads(output)

    for name in ("transformers", "lightning"):
        pytest.importorskip(name)
    plan = Plan(["python", "train.py"])
    plan.add([run(WORKER_WITH_TRAINERS.format(", ".join(trainers)))], [{}])
    request = plan.request()
    assert set(trainers) <= {name for name, _, _ in request["modules"]}
    unsafe, _ = run(STANDBY.replace("sys.argv[1]", "sys.stdin.read()"), json.dumps(request))
    assert {name: unsafe[name] for name in trainers if name in unsafe} == {}


def test_the_time_of_an_import_counts_to_its_end_and_the_scripts_own_time_does_not(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/slow.py").write_text("import time; time.now += 5")
    (tmp_path / "site-packages/quick.py").touch()
    program = """
import json, time
from procguard.hook.import_log import ImportLog
time.now = 0
time.monotonic = lambda: time.now
log = ImportLog()
import slow
time.now += 100
import quick
print(json.dumps(log.seconds))
"""
    assert python(tmp_path, program) == {"slow": 5, "quick": 0}


def test_a_warm_node_still_publishes_all_modules_but_no_unread_variable(tmp_path):
    plan = plan_for(tmp_path, "os.environ.update(TOKEN='secret', CACHE='needed')")
    plan.add([{"modules": [], "own": [], "changes": [{}]}], [{}])
    published = plan.published_imports({}, ["CACHE"])
    assert [name for name, *_ in published.modules] == ["base", "late", "optional"]
    assert "needed" in repr(published)
    assert "secret" not in repr(published)
