"""``procguard status`` and ``procguard drain`` with only a checkpoint directory or a bucket."""

from __future__ import annotations

import json
import time
from contextlib import closing

import pytest
from click.testing import CliRunner

from procguard.admin.stop_requests import read_request, request_file
from procguard.agent.status import stop_listener
from procguard.agent.status.stop_listener import StopListener
from procguard.cli import drain_directory, job_directory, lighthouse_status
from procguard.cli.lighthouse_drain import drain
from procguard.cli.status_and_kill import status
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.lighthouse.lease import append_lease
from procguard.report import store
from procguard.report.builder import RecordBuilder, described
from procguard.report.facts import Awaited, Facts, Saved
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.wire.feed_messages import EventKind
from procguard.wire.lease_record import LEASE_DIRECTORY, LeaseRecord
from tests.cli.test_checkpoints import run, save

FIRST, SECOND = "000000001-00000000", "000000002-00000000"


@pytest.fixture(autouse=True)
def tolerant_of_load(monkeypatch):
    monkeypatch.setattr(job_directory, "FRESH_S", 60.0)


def record(place, *, age_s=0, outcome=None, serial=1, name=FIRST, **facts):
    """Store a launch with one step per second, which has gone back from step 10 to step 8."""
    journal, at = RecordBuilder("token"), time.time() - age_s - 30
    journal.started(0, ["a", "b"], at)
    for step in range(1, 11):
        journal.stepped(step, at + step)
    journal.add(described(EventKind.FAILURE, "", ["b"], "bad\x1b[2J"), at + 10)
    journal.started(1, ["a", "b"], at + 12)
    for step in range(9, 26):
        journal.stepped(step, at + step + 5)
    stored = journal.record
    stored.updated_at, stored.outcome, stored.serial, stored.facts = at + 30, outcome, serial, Facts(**facts)
    store.write_launch(storage_at(locate(place)), name, stored)


def invoke(command, place, *words):
    return CliRunner().invoke(command, [f"--checkpoint-dir={place}", *words])


def on_pauses(monkeypatch, module, *actions):
    """Run one action in place of each of the module's pauses."""
    pending = iter(actions)

    class Clock:
        monotonic, time = time.monotonic, time.time
        sleep = staticmethod(lambda seconds: next(pending)())

    monkeypatch.setattr(module, "time", Clock)


def test_the_status_of_a_running_job(place):
    now = time.time()
    facts = {
        "nodes": ("a", "b"),
        "spares": ("c",),
        "checkpoint": Saved(20, now),
        "awaited": Awaited(4, "b", now),
    }
    record(place, script="train.py", **facts)
    result = invoke(status, place)
    assert result.exit_code == 0
    for text in (
        "train.py is running",
        "Step 25, 0 ms ago, 1.0 s per step",
        "Waiting for rank 4 on b",
        "Nodes 2: a, b Spares 1: c",
        "Last checkpoint step 20",
        "Work at risk 5 steps (5.0 s)",
        "failure on b at step 10, 20.0 s ago",
        r"2 steps lost bad\x1b[2J",
    ):
        assert text in " ".join(result.stdout.split())


@pytest.mark.parametrize("outcome", ["finished", "stopped", "failed", None])
def test_the_status_of_an_ended_job_without_facts(tmp_path, outcome):
    record(tmp_path, age_s=7200, outcome=outcome)
    result = invoke(status, tmp_path)
    assert f"The job {outcome or 'was last seen'} at step 25, 2 h 0 min ago" in result.stdout
    assert isinstance(result.exception, LighthouseUnreachable)
    launch = json.loads(invoke(status, tmp_path, "--json").stdout)["launch"]
    assert (launch["state"], launch["is_running"], launch["nodes"]) == (outcome or "unknown", False, [])
    assert "no job is running" in str(invoke(drain, tmp_path, "--whole-job").exception)


@pytest.mark.parametrize("skew_s", [-600, 600])
def test_a_job_on_a_host_with_another_clock_runs_if_it_writes(tmp_path, monkeypatch, skew_s):
    record(tmp_path, age_s=skew_s)
    assert "was last seen" in invoke(status, tmp_path, "--timeout=0.01").stdout
    on_pauses(monkeypatch, job_directory, lambda: record(tmp_path, age_s=skew_s, serial=2))
    assert "is running" in invoke(status, tmp_path).stdout


def test_watch_follows_a_job_from_before_its_start_into_its_next_launch(tmp_path, monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    on_pauses(
        monkeypatch,
        lighthouse_status,
        lambda: record(tmp_path),
        lambda: record(tmp_path, serial=2, outcome="stopped"),
        lambda: record(tmp_path, name=SECOND),
        interrupt,
    )
    first, *lines = invoke(status, tmp_path, "--watch", "--json").output.splitlines()
    assert "no job is recorded" in first
    assert [json.loads(line)["launch"]["state"] for line in lines] == ["running", "stopped", "running"]


@pytest.mark.parametrize("word", ["node-1", "--job=other", "--keys=keys"])
def test_drain_rejects_an_argument_that_it_would_ignore(tmp_path, word):
    error = invoke(drain, tmp_path, "--whole-job", word).exception
    assert isinstance(error, UsageError)
    assert word.partition("=")[0] in str(error) and "no effect" in str(error)


def test_a_launcher_takes_only_its_own_request_and_stops_once(place, monkeypatch):
    monkeypatch.setattr(stop_listener, "POLL_S", 0.02)
    storage_at(locate(place)).put(request_file(store.REPORT_DIRECTORY, "earlier"), b"stale")
    record(place, stop_token="own")
    stops, file = [], request_file(store.REPORT_DIRECTORY, "own")
    with closing(StopListener(lambda: place, file, lambda: stops.append(True))) as listener:
        for reason in "first", "second":
            assert invoke(drain, place, "--whole-job", "--no-wait", f"--reason={reason}").exit_code == 0
    assert listener.request.endswith(": first") and stops == [True]


def test_an_unanswered_request_fails_and_is_withdrawn(tmp_path, monkeypatch):
    monkeypatch.setattr(drain_directory, "TAKEOVER_S", 0.0)
    record(tmp_path, age_s=7200, stop_token="killed")
    assert "no node writes" in str(invoke(drain, tmp_path, "--whole-job", "--timeout=0.01").exception)
    assert not list(tmp_path.rglob("stop-*"))


@pytest.mark.parametrize("name", [FIRST, SECOND])
def test_a_request_follows_a_takeover_but_not_a_relaunch(tmp_path, monkeypatch, name):
    def lease(number, holder, **fields):
        append_lease(tmp_path, LeaseRecord(number, holder, address="127.0.0.1:1", job="home", **fields))

    def look():
        requests.append(read_request(storage_at(tmp_path), request_file(LEASE_DIRECTORY, "next")))

    requests = []
    record(tmp_path)
    lease(1, "lost")
    on_pauses(
        monkeypatch,
        drain_directory,
        lambda: lease(2, "next"),
        look,
        lambda: (look(), record(tmp_path, name=name, serial=2)),
        look,
        lambda: (record(tmp_path, serial=3, outcome="stopped"), lease(3, "next", is_released=True)),
    )
    result = invoke(drain, tmp_path, "--whole-job")
    assert any(requests) == (name == FIRST)
    assert "The job has exited" in result.stdout if name == FIRST else "later launch" in str(result.exception)


@pytest.mark.parametrize(("outcome", "text"), [(None, "record is out of date"), ("finished", "Last launch")])
def test_a_live_launcher_does_not_make_an_old_record_current(tmp_path, monkeypatch, outcome, text):
    monkeypatch.setattr(job_directory.JobDirectory, "is_running", True)
    record(tmp_path, age_s=100, outcome=outcome)
    result = invoke(status, tmp_path, "--timeout=0.01")
    assert result.exit_code == 0 and text in result.stdout
    assert "is running" not in result.stdout and "Nodes" not in result.stdout


def test_the_status_after_a_rewind_names_the_checkpoint_that_the_next_launch_resumes(tmp_path):
    for step in (10, 20):
        save(tmp_path, step)
    record(tmp_path, outcome="stopped", checkpoint=Saved(20, time.time()))
    assert "Set aside step 20" in run("rewind", tmp_path, "--step=10").output
    assert "Last checkpoint step 10" in " ".join(invoke(status, tmp_path).stdout.split())
