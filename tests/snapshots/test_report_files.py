"""The report's files in a checkpoint directory or a bucket, and ``procguard report DIR``."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from contextlib import closing
from functools import partial

import pytest
from click.testing import CliRunner

from procguard.cli.failures import report
from procguard.errors import UsageError
from procguard.report import store
from procguard.report import writer as writers
from procguard.report.builder import described
from procguard.report.facts import Facts
from procguard.report.failed_start import record_failed_start
from procguard.report.live.account import account_of
from procguard.report.live.alerts import SETTLE_S, Alerts
from procguard.report.recorder import Recorder
from procguard.snapshots.inspection import checkpoints_at
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.wire.feed_messages import EventKind
from tests.harness.waiting import until


def launch(directory, host="node-1", cause="exited with code 1"):
    recorder = Recorder(lambda: str(directory), lambda: True)
    recorder.started(0, [host])
    recorder.stepped(1)
    recorder.stepped(5)
    recorder.ended(described(EventKind.FAILURE, "", [host], cause))
    recorder.explain("", cause, "train.py:7")
    recorder.started(1, [host])
    recorder.stepped(4)
    recorder.stepped(9)
    return recorder.finish("finished")


def test_a_returning_spare_blames_the_node_that_it_replaces(tmp_path):
    writes = {"a": True, "b": False}
    first, returning = (Recorder(lambda: str(tmp_path), partial(writes.get, name)) for name in "ab")
    for recorder in first, returning:
        recorder.started(0, ["a", "b", "c"])
        recorder.stepped(1)
    for attempt, lost, hosts in (1, "b", ["a", "d", "c"]), (2, "c", ["a", "d", "e"]):
        first.ended(described(EventKind.FAILURE, "", [lost], "lost"))
        first.started(attempt, hosts)
        first.stepped(attempt + 1)
    first.close()
    returning.started(3, ["b", "d", "e"], was_spare=True)
    writes["b"] = True
    returning.stepped(4)
    returning.finish("finished")
    assert [each.hosts for each in returning.incidents()] == [("b",), ("c",), ("a",)]


def test_a_writer_that_thaws_after_the_launch_has_ended_keeps_the_final_record(tmp_path, monkeypatch):
    storage, thawed = storage_at(tmp_path), threading.Event()

    def directory_of_frozen_node():
        if store.launch_names(storage):
            thawed.wait()
        return str(tmp_path)

    frozen = Recorder(directory_of_frozen_node, lambda: True)
    frozen.started(0, ["a"])
    frozen.stepped(10)
    until(lambda: store.launch_names(storage), "the first write")
    (name,) = store.launch_names(storage)
    final = store.read_launch(storage, name)
    final.serial, final.step, final.outcome = final.serial + 1, 25, "finished"
    store.write_launch(storage, name, final)
    monkeypatch.setattr(writers, "WRITE_S", 0.0)
    thawed.set()
    assert frozen.finish("finished", awaits_writer=True).report
    assert store.read_launch(storage, name) == final


def printed(*arguments):
    return CliRunner().invoke(report, [*map(str, arguments)], catch_exceptions=False).output


def test_the_report_covers_the_newest_launches_in_every_format(place, monkeypatch):
    monkeypatch.setattr(store, "LAUNCHES_MAX", 3)
    for host in ("pruned", "a", "b", "b"):
        summary = launch(place, host, "bad\x1b[2J\n\udc80")
    assert (summary.step, summary.failures, summary.report) == (9, 1, f"{place}/report.html")
    found = json.loads(printed(place, "--json"))
    assert (found["host_failures"], found["steps_lost"]) == ([["b", 2], ["a", 1]], 6)
    assert r"bad\x1b[2J\n? [train.py:7]" in printed(place)
    assert printed(place, "--html")[:-1] == storage_at(locate(place)).read("report.html", 1 << 20).decode()
    assert not checkpoints_at(locate(place)).steps()


@pytest.mark.parametrize(
    "content", [b"", b'{"version":1,"ser', b"\0\xff", b"{}", b'{"version":2,"feeds":["a"],"serial":99}']
)
def test_a_torn_write_falls_back_to_the_other_copy_and_an_unreadable_launch_is_reported(tmp_path, content):
    launch(tmp_path)
    storage = storage_at(tmp_path)
    (name,) = store.launch_names(storage)
    record = store.read_launch(storage, name)
    record.serial += 1
    store.write_launch(storage, name, record)
    first, second = (tmp_path / store.REPORT_DIRECTORY).iterdir()
    first.write_bytes(content)
    assert "1 failure," in printed(tmp_path)
    second.write_bytes(content)
    with pytest.raises(UsageError, match="damaged or from a newer release"):
        printed(tmp_path)
    launch(tmp_path)
    assert "omitted as damaged or from a newer release: 1" in printed(tmp_path)


@pytest.mark.parametrize(
    "words", [["~/run"], ["--checkpoint-dir=~/run"], ["--checkpoint-dir", "run/", "--json"]]
)
def test_a_finished_job_has_a_report_in_each_spelling(words, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    launch(tmp_path / "run")
    assert "exited with code 1" in printed(*words)


@pytest.mark.parametrize("field", ["cause", "hosts", "incidents"])
def test_a_record_far_beyond_the_writers_limits_is_rejected(field, tmp_path):
    launch(tmp_path)
    for path in (tmp_path / store.REPORT_DIRECTORY).iterdir():
        record = json.loads(path.read_bytes())
        owner = record if field == "incidents" else record["incidents"][0]
        owner[field] *= 30_000
        path.write_text(json.dumps(record))
    with pytest.raises(UsageError, match="damaged or from a newer release"):
        printed(tmp_path)


def test_a_launch_that_never_trains_does_not_write_to_a_directory_that_is_in_use(tmp_path):
    with closing(Recorder(lambda: str(tmp_path), lambda: True)) as running:
        running.started(0, ["a"])
        until(lambda: store.launch_names(storage_at(tmp_path)), "the first write")
        rejected = Recorder(lambda: str(tmp_path), lambda: True)
        rejected.started(0, ["b"])
        rejected.ended(described(EventKind.FAILURE, "", ["b"], "the directory is in use"))
        assert rejected.finish("failed").report == ""
        record_failed_start(str(tmp_path), time.time(), "timed out", Facts())
        assert len(store.launch_names(storage_at(tmp_path))) == 1
        assert "0 failures" in printed(tmp_path)


@pytest.mark.parametrize("hangs", [False, True])
def test_unusable_storage_costs_one_warning_and_not_the_summary(tmp_path, monkeypatch, caplog, hangs):
    (tmp_path / "file").touch()
    released = threading.Event()
    if hangs:
        monkeypatch.setattr(writers, "FINISH_TIMEOUT_S", 0.1)
        monkeypatch.setattr(store, "launch_names", lambda _: released.wait() and [])
    summary = launch(tmp_path / "file")
    released.set()
    assert (summary.step, summary.failures, summary.report) == (9, 1, "")
    assert caplog.text.count("Cannot write the job's report") == 1


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["missing"], "no job is recorded in 'missing'"),
        ([__file__], "cannot read"),
        (["--json"], "need DIR"),
        (["a", "--json", "--html"], "choose one"),
        (["a", "--job=b"], "cannot be combined with --job"),
    ],
)
def test_wrong_arguments_are_explained(arguments, problem):
    with pytest.raises(UsageError, match=problem):
        printed(*arguments)


def test_the_page_needs_neither_the_web_extra_nor_pytorch(tmp_path):
    launch(tmp_path)
    code = (
        "import sys; sys.modules.update(dict.fromkeys(['fastapi', 'starlette', 'uvicorn', 'torch']))\n"
        "from procguard.cli.failures import report; report()"
    )
    assert b"node-1" in subprocess.check_output([sys.executable, "-c", code, tmp_path, "--html"])


def test_the_scripts_own_report_is_not_replaced(tmp_path):
    (tmp_path / "report.html").write_text("accuracy")
    assert launch(tmp_path).report == f"{tmp_path}/procguard-report.html"
    assert (tmp_path / "report.html").read_text() == "accuracy"
    assert "ProcGuard report" in (tmp_path / "procguard-report.html").read_text()


def test_a_full_disk_is_an_error_without_a_traceback(tmp_path):
    launch(tmp_path)
    with open("/dev/full", "wb") as full:
        command = [sys.executable, "-m", "procguard.main", "report", tmp_path]
        result = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert (result.returncode, result.stderr) == (
        1,
        "Error: cannot write the output: No space left on device\n",
    )


def test_a_node_that_reads_the_directory_after_the_writer_knows_how_far_the_launch_went_back(tmp_path):
    def start(attempt, steps, *, is_writer=True):
        recorder = Recorder(lambda: str(tmp_path), lambda: is_writer)
        recorder.started(attempt, ["a", "b"])
        for step in steps:
            recorder.stepped(step)
        return recorder

    start(0, (1, 50)).close()
    assert start(0, (26, 60)).finish(None).repeated_steps == 25
    assert start(1, (61,), is_writer=False).finish(None).repeated_steps == 25


def test_a_later_launch_knows_how_far_it_went_back(tmp_path):
    for steps, repeated in ((1, 50), None), ((26, 60), 25):
        recorder = Recorder(lambda: str(tmp_path), lambda: True)
        recorder.started(0, ["a"])
        for step in steps:
            recorder.stepped(step)
        assert recorder.finish(None).repeated_steps == repeated


@pytest.mark.parametrize(("earlier_launches", "repeated_steps"), [(0, None), (1, 0)])
def test_a_slow_node_does_not_mistake_the_writers_record_for_an_earlier_launch(
    tmp_path, earlier_launches, repeated_steps
):
    for _ in range(earlier_launches):
        launch(tmp_path)
    writer, slow = (
        Recorder(lambda: str(tmp_path), lambda: True),
        Recorder(lambda: str(tmp_path), lambda: False),
    )
    for recorder in writer, slow:
        recorder.started(0, ["a", "b"])
        recorder.stepped(1)
        assert recorder.finish("failed").repeated_steps == repeated_steps


def test_a_crash_and_a_warning_reach_the_last_line_of_every_stopped_node(tmp_path):
    writer, other = (Recorder(lambda: str(tmp_path), partial(bool, writes)) for writes in (True, False))
    for recorder in writer, other:
        recorder.started(0, ["a", "b"])
        recorder.stepped(130)
    writer.set_warning("nodes", "Replaced c with b")
    writer.set_final_step(138, None)
    other.witnessed("failure", ["b"], "killed", has_peers=True)
    until(lambda: list(tmp_path.glob("*/*.failure")), "the crash is stored")
    summary = writer.finish("stopped")
    assert (summary.step, summary.failures, len(summary.warnings)) == (138, 1, 1)
    assert other.finish("stopped", awaits_writer=True) == summary


@pytest.mark.parametrize("outcome", [None, "stopped"])
def test_a_survivor_continues_the_record_although_no_round_appoints_it(tmp_path, monkeypatch, outcome):
    monkeypatch.setattr(writers, "POLL_S", 0.02)
    monkeypatch.setattr(writers, "WRITE_S", 0.2)
    writer, survivor = (Recorder(lambda: str(tmp_path), partial(bool, writes)) for writes in (True, False))
    writer.set_facts(checkpoints_written=3)
    for each in writer, survivor:
        each.started(0, "abc")
        each.stepped(15)
    writer.finish(outcome)
    survivor.stepped(24)
    survivor.ended(described(EventKind.FAILURE, "", ["a"], "lost"))
    until(lambda: survivor.is_writer, "the survivor writes")
    survivor.finish("stopped")
    (name,) = store.launch_names(storage := storage_at(tmp_path))
    stored = store.read_launch(storage, name)
    assert (stored.outcome, stored.step, stored.host_failures) == ("stopped", 24, {"a": 1})
    assert stored.facts.checkpoints_written == 3 and (tmp_path / "report.html").exists()


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a function that creates a node's recorder, with short intervals."""
    monkeypatch.setattr(writers, "POLL_S", 0.01)
    monkeypatch.setattr(writers, "WRITE_S", 0.05)
    return lambda *, writes: Recorder(lambda: str(tmp_path), lambda: writes)


def train(recorder, hosts, step, **options):
    recorder.started(0, hosts, tag=hosts, **options)
    recorder.stepped(1)
    recorder.stepped(step)
    return recorder


def test_a_stop_right_after_the_writers_loss_is_stored(tmp_path, node):
    survivor = train(node(writes=False), "abc", 24)
    train(node(writes=True), "abc", 15).close()
    survivor.ended(described(EventKind.FAILURE, "", ["a"], "lost"))
    survivor.finish("stopped")
    survivor.close()
    _, stored = store.newest_launch(storage_at(tmp_path))
    assert (stored.outcome, stored.step, stored.host_failures) == ("stopped", 24, {"a": 1})
    assert "Stopped at step 24" in printed(tmp_path)


@pytest.mark.parametrize("has_waited", [False, True])
def test_a_new_node_continues_the_launch_that_only_a_spare_has_survived(tmp_path, node, has_waited):
    train(node(writes=True), "abc", 28).close()
    if has_waited:
        with closing(node(writes=False)) as spare:
            spare.stands_by(is_job_running=False)
            until(lambda: spare.is_writer, "the spare writes")
            account, alerts = account_of(spare.current(), "job"), Alerts()
            alerts.due(account, 0.0)
            (alert,) = alerts.due(account, SETTLE_S)
            assert (alert.event, alert.hosts, alert.step) == ("replica_failed", ("a", "b", "c"), 28)
    assert train(node(writes=True), "def", 40, has_former_spare=True).finish("finished").failures == 1
    found = json.loads(printed(tmp_path, "--json"))
    assert (len(found["launches"]), found["step"], found["steps_lost"]) == (1, 40, 28)
    assert dict(found["host_failures"]) == {"a": 1, "b": 1, "c": 1}


def test_a_failed_start_is_one_launch_and_does_not_hide_the_step_before_it(tmp_path, node):
    train(node(writes=True), "abc", 28).finish("stopped")
    for began_at in [time.time()] * 2:
        record_failed_start(str(tmp_path), began_at, "too few nodes", Facts())
    assert "Failed at step 28" in printed(tmp_path)
    assert printed(tmp_path).count("too few nodes") == 1
    assert train(node(writes=True), "abc", 40).finish("finished").repeated_steps == 28
