"""The hook in real workers that do not import torch."""

from __future__ import annotations

import json
import sys
from types import SimpleNamespace

import pytest

from procguard.agent.hook.flight_recorder import FlightRecorder
from tests.agent.conftest import REPOSITORY

INSPECT = """\
import glob, json, os, stat, sys, threading, sitecustomize
modes = [stat.S_IMODE(os.stat(os.path.dirname(p)).st_mode) for p in glob.glob("procguard_hook_*/*.sock")]
hidden = [text for text in (*sys.path, *os.environ) if "hook/startup" in text or text == "PROCGUARD_HOOK"]
print(json.dumps([sitecustomize.MINE, os.environ["PYTHONPATH"], hidden, threading.active_count(), modes]))
"""


@pytest.mark.parametrize(("setting", "modes"), [("on", [0o700] * 2), ("off", [])])
def test_hook_is_private_and_invisible_to_the_script(run, tmp_path, setting, modes):
    (tmp_path / "own").mkdir()
    (tmp_path / "own/sitecustomize.py").write_text("MINE = 7")
    path = f"{tmp_path}/own:{REPOSITORY}"
    output, errors = run(INSPECT, f"--diagnosis={setting}", PYTHONPATH=path).communicate()
    assert json.loads(output) == [7, path, [], 1, modes], errors
    assert not list(tmp_path.glob("procguard_hook_*"))


@pytest.mark.parametrize("setup", ["pass", "import sys; sys.excepthook = lambda *error: None"])
def test_traceback_is_reported_without_record(run, setup):
    _, errors = run(f"{setup}\ndef step():\n    raise KeyError('caf\\udce9')\nstep()").communicate()
    report = errors.partition("FAILED")[2]
    assert "raised KeyError in step (train.py:3)" in report
    assert "line 4, in <module>" in report


def test_suspended_worker_is_reported(run):
    program = "import os, procguard.client as c; c.report_step(1); os.kill(os.getpid(), 19)"
    _, errors = run(program, "--progress-timeout=0.5").communicate()
    assert "it is suspended" in errors.partition("FAILED")[2]


def test_missing_flight_recorder_warns_once(monkeypatch, capsys):
    c10d = SimpleNamespace(get_rank=None, is_initialized=lambda: True)
    monkeypatch.setitem(sys.modules, "torch.distributed.distributed_c10d", c10d)
    monkeypatch.setitem(sys.modules, "torch._C._distributed_c10d", SimpleNamespace())
    recorder = FlightRecorder()
    assert (recorder.counters(), recorder.groups()) == ([], None)
    assert capsys.readouterr().err.count("flight recorder") == 1
