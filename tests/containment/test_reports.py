"""An internal error reaches the report, the webhook and the self-test, and blames no node."""

from __future__ import annotations

import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from procguard.agent.hangs.evidence import Frame, RankState
from procguard.agent.hangs.origin import find_origin
from procguard.agent.hangs.root_cause import diagnose
from procguard.containment.error_log import HEADLINE, newest_lines
from procguard.containment.parts import OBSERVERS, REPORT, WARNINGS
from procguard.report.console.launch import LaunchConsole
from procguard.report.live.account import account_of
from procguard.report.live.alerts import risk_alerts
from procguard.report.recorder import Recorder
from procguard.selftest import job as selftest
from tests.containment.test_boundary import bug
from tests.harness.waiting import until


def test_a_crash_in_procguard_blames_neither_the_script_nor_the_node():
    round_ = SimpleNamespace(nodes=[SimpleNamespace(name=name, local_world_size=1) for name in "abc"])
    others = [RankState(0, "a"), RankState(2, "c")]
    crashed = RankState(1, "b", (Frame("/job/train.py", 9, "main"),), error="TypeError: no")
    assert find_origin(round_, [crashed, *others], is_stalled=False).node == "b"
    states = [replace(crashed, internal_error="TypeError at procguard/env.py:1"), *others]
    assert find_origin(round_, states, is_stalled=False) is None
    found = diagnose(states, 3, is_stalled=False)
    assert found.hosts == () and HEADLINE in found.summary and "train.py" not in found.summary


def test_the_error_of_another_node_reaches_the_writers_record_and_alerts(tmp_path, internal_errors):
    with (
        closing(Recorder(lambda: str(tmp_path), is_writer=lambda: False)) as other,
        closing(Recorder(lambda: str(tmp_path), is_writer=lambda: True)) as writer,
    ):
        for recorder in (writer, other):
            recorder.started(0, ["a", "b"])
        console = LaunchConsole()
        console.recorder = other
        console.has_peers = True
        WARNINGS.call(bug)
        console.collect_internal_errors()
        warnings = until(lambda: writer.current().warnings)
        (alert,) = risk_alerts(account_of(writer.current(), "job"), warnings)
    assert HEADLINE in alert.text
    assert len(internal_errors()) == 1


def test_the_last_line_counts_no_failures_from_an_incomplete_record(caplog, internal_errors):
    console = LaunchConsole(is_command=True)
    console.open("Running")
    REPORT.call(bug)
    console.close(0)
    last_line = caplog.messages[-1]
    assert last_line.startswith("Finished") and HEADLINE in last_line and "No failures" not in last_line
    assert len(internal_errors()) == 1


def test_a_contained_error_fails_the_selftest(tmp_path, monkeypatch):
    monkeypatch.setattr(selftest, "TRAINER", "buggy")
    job = selftest.Job(tmp_path / "job", deadline=time.monotonic() + 600)
    script = "from procguard.containment.parts import WARNINGS\nWARNINGS.call(divmod, 1, 0)"
    (tmp_path / "buggy.py").write_text(script)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(selftest.JobFailed, match=HEADLINE):
        job.describe_machine()
    assert "ZeroDivisionError: " in job.log()


def test_the_newest_errors_are_shown_and_all_others_are_counted(internal_errors):
    for boundary in OBSERVERS.values():
        boundary.call(bug)
    text = newest_lines(2)
    assert text.count(HEADLINE) == 2 and f": {len(OBSERVERS) - 2}, in" in text
    assert all(name in text for name in OBSERVERS)
    assert len(internal_errors()) == len(OBSERVERS)
