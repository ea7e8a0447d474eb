"""What a launch inherits from the earlier ones in its directory, and what it leaves unchanged."""

from __future__ import annotations

import errno
import gc
import json
import sys
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from procguard.cli.job_directory import JobDirectory
from procguard.cli.launch_status import status_of
from procguard.errors import UsageError
from procguard.report import store
from procguard.report.facts import Saved
from procguard.report.full_disk import hold_lock
from procguard.report.totals import build_report
from procguard.snapshots.dcp_files import new_archive
from procguard.snapshots.storage.failures import use_directory
from procguard.snapshots.storage.locations import storage_at
from tests.harness.ports import reserve_ports
from tests.snapshots.test_storage import save

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys, time
import settings
from procguard.client import report_progress

time.sleep(1)
if os.path.exists("outage"):
    sys.exit(7)
for step in () if "evaluate" in sys.argv else range(1, 6):
    report_progress(step)
    time.sleep(0.3)
"""


def launch(job, *options, argument="--token=secret", **variables):
    return job.launch(SCRIPT, "--checkpoint-dir=run", *options, arguments=[argument], **variables)


def records(job):
    storage = storage_at(job.directory / "run")
    return [store.read_launch(storage, name) for name in store.launch_names(storage)]


@pytest.fixture
def stopped(job):
    """A job that was stopped after a long training."""
    job.write("settings.py")
    launch(job).finish()
    save(str(job.directory / "run"), step=5)
    storage = storage_at(job.directory / "run")
    name, record = store.newest_launch(storage)
    store.write_launch(storage, name, replace(record, outcome="stopped", earlier_launches_s=1000.0))
    return job


def test_only_the_code_and_command_that_have_trained_get_the_retry_period(stopped):
    job = stopped
    job.write("outage")
    job.write("settings.py", "print(1")
    edited = launch(job)
    assert edited.wait() == 1 and "estart" not in edited.output, edited.output
    job.write("settings.py")
    other_command = launch(job, argument="--typo")
    assert other_command.wait() == 7 and "estart" not in other_command.output, other_command.output

    launch(job).expect(r"Restarting in .* up to 1\d min")
    directory = JobDirectory(str(job.directory / "run"))
    backoff = job.until(
        lambda: directory.refresh() or status_of(directory.record, None, is_running=True).backoff
    )
    assert 600 < backoff.deadline - backoff.next_attempt_at < 900
    report = build_report("", records(job))
    assert report.goodput < 0.9 and report.lost_s > 1
    assert not any(
        b"secret" in path.read_bytes() for path in job.directory.glob("run/.procguard-report/*.json")
    )


def test_an_evaluation_leaves_the_training_stopped_and_a_rewind_sets_its_step(stopped):
    launch(stopped, argument="evaluate").finish()
    trained, evaluated = records(stopped)
    assert status_of(evaluated, None, is_running=False).state == "stopped"
    assert evaluated.interrupted_step == 5
    rewound = replace(trained, outcome="finished", is_rewound=True)
    status = status_of(rewound, Saved(step=2, at=0.0), is_running=False)
    assert (status.state, status.step, status.steps_at_risk) == ("stopped", 2, 0)


@pytest.mark.parametrize(
    ("launch_id", "exit_code"), [pytest.param("", 200, marks=pytest.mark.release), ("uid", 0)]
)
def test_a_late_spare_leaves_the_job_finished_and_all_nodes_can_run_it_again(job, launch_id, exit_code):
    job.write("settings.py")
    port = reserve_ports()

    def start_node(join_timeout):
        settings = f"--rdzv-conf=lighthouse_port={port},join_timeout={join_timeout}"
        return launch(job, "--nnodes=2", "--local-addr=127.0.0.1", settings, PROCGUARD_LAUNCH_ID=launch_id)

    assert job.wait([start_node(600), start_node(600)]) == [0, 0]
    assert start_node(15).wait() == exit_code, job.logs()
    assert job.wait([start_node(600), start_node(600)]) == [0, 0]
    assert [(record.outcome, record.step) for record in records(job)] == [("finished", 5)] * 2


def test_status_finds_a_launcher_that_has_no_space_for_its_record(job):
    (job.directory / store.REPORT_DIRECTORY).mkdir()
    with ExitStack() as stack:
        hold_lock(job.directory, stack)
        output = job.spawn(
            sys.executable, "-m", "procguard.main", "status", "--checkpoint-dir=.", "--json"
        ).finish()
    assert json.loads(output)["launch"]["is_running"]
    assert not JobDirectory(str(job.directory)).is_running


def test_an_archive_that_finds_no_space_leaves_nothing_for_its_finalizer(monkeypatch):
    unraisable = []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    with open("/dev/full", "wb", buffering=0) as file, pytest.raises(OSError):
        new_archive(file, b"")
    gc.collect()
    assert not [failure for failure in unraisable if "ZipFile" in f"{failure.object} {failure.err_msg}"]


def test_any_error_may_pass_in_a_directory_that_the_launch_has_used(monkeypatch):
    errors = [OSError(errno.EACCES, "denied")] * 3

    def access():
        if errors:
            raise errors.pop()
        return "content"

    with pytest.raises(UsageError):
        use_directory("run", access)
    monkeypatch.setenv("PROCGUARD_HAS_STATE", "1")
    assert use_directory("run", access) == "content"
