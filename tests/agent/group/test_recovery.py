"""Real launchers carry out the decisions of the recovery policy."""

from __future__ import annotations

import sys

import pytest

from procguard.report import store
from procguard.snapshots.directory import CheckpointDirectory
from tests.harness.ports import reserve_ports
from tests.harness.waiting import LONG_DEADLINE_S
from tests.snapshots.test_storage import save
from tests.system.test_webhook import server  # noqa: F401

pytestmark = pytest.mark.slow

# Speaks to the launcher as a Checkpointer does, but needs no PyTorch.
WAITS = """
import os, time
from procguard.snapshots.server.client import announce_directory
announce_directory(os.path.abspath("run"))
time.sleep(1000)
"""
TRAINS = """
import os, sys, torch
from pathlib import Path
from procguard import Checkpointer

fault, restarts = sys.argv[1], int(os.environ["TORCHELASTIC_RESTART_COUNT"])
torch.distributed.init_process_group("gloo")
with Checkpointer(state={"net": torch.nn.Linear(4, 1)}, snapshot_every=1) as checkpointer:
    first = checkpointer.step
    with open(f"starts-{os.environ['RANK']}", "a") as file:
        print(first, checkpointer.status().buffers, file=file)
    for step in range(first, 8):
        torch.distributed.barrier()
        if step == 5 and (not restarts or fault == "always" or (fault == "snapshot" and first == 5)):
            if fault == "memory":
                Path("memory.events").write_text("oom_kill 1\\n")
            os._exit(7)
        checkpointer.end_step()
torch.distributed.destroy_process_group()
"""
LONG_RUNNING = "recorder.Recorder.earlier_launches_s = 1e6"


@pytest.fixture(autouse=True)
def long_deadline(job):
    job.deadline_s = LONG_DEADLINE_S


def launch(job, script, *options, setup="", fault=""):
    if script is TRAINS:
        pytest.importorskip("torch")
    program = f"""
import procguard
from procguard.agent.command_line.cli import main
from procguard.agent.group import recovery
from procguard.lighthouse.recovery import limits
from procguard.process import oom
from procguard.report import recorder
{setup}
main()
"""
    options = "--checkpoint-dir=run", "--no-warm-restart", *options
    return job.launch(script, *options, arguments=(fault,), launcher=(sys.executable, "-c", program))


def node_options(count):
    if count == 1:
        return ()
    return f"--nnodes={count}", "--local-addr=127.0.0.1", f"--rdzv-conf=lighthouse_port={reserve_ports()}"


ONE_AND_TWO_NODES = pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.release)])


@ONE_AND_TWO_NODES
def test_a_pause_is_shown_saves_the_snapshot_and_ends_on_a_signal(job, count):
    setup, options = f"{LONG_RUNNING}; limits.PAUSES_S = 0, 800", node_options(count)
    nodes = [launch(job, TRAINS, *options, setup=setup, fault="always") for _ in range(count)]
    for node in nodes:
        node.expect("Restarting in .*, because 2 attempts in a row have failed")
    job.until(lambda: CheckpointDirectory(job.directory / "run").steps() == [5])
    for node in nodes:
        node.terminate()
    assert job.wait(nodes) == [143] * count, job.logs()
    assert len(job.lines("starts-0")) == 2


@pytest.mark.release
def test_the_last_attempt_avoids_a_snapshot_even_if_a_pause_has_saved_it(job):
    setup = f"{LONG_RUNNING}; limits.PAUSES_S = 0, 1"
    launch(job, TRAINS, "--max-restarts=4", setup=setup, fault="snapshot").finish()
    assert [line.split()[0] for line in job.lines("starts-0")] == ["0", "5", "5", "5", "4"]


@pytest.mark.release
def test_a_relaunch_that_fails_before_its_first_step_has_the_time_of_earlier_launches(job):
    assert launch(job, TRAINS, "--max-restarts=0", fault="always").wait() == 7
    storage = CheckpointDirectory(job.directory / "run").storage
    name, record = store.newest_launch(storage)
    record.productive_s = record.earlier_launches_s = 400.0
    store.write_launch(storage, name, record)
    launch(job, TRAINS, fault="always").expect(r"Restarting in 5.0 s.*up to (9|1\d) min")


@ONE_AND_TWO_NODES
def test_after_an_oom_kill_the_job_resumes_from_disk_without_buffers(job, request, count):
    receiver = request.getfixturevalue("server")
    job.write("memory.events", "oom_kill 0\n")
    setup, options = "oom.counter_files = lambda: ['memory.events']", node_options(count)
    options += (f"--webhook-url=http://127.0.0.1:{receiver.server_port}/",)
    nodes = [launch(job, TRAINS, *options, setup=setup, fault="memory") for _ in range(count)]
    assert job.wait(nodes) == [0] * count, job.logs()
    assert job.lines("starts-0") == ["0 3", "5 0"]
    assert "given up its snapshot buffers" in nodes[0].output.splitlines()[-1]
    (risk,) = [event for event in receiver.events if event["event"] == "job_at_risk"]
    assert "given up its snapshot buffers" in risk["content"]


def test_nodes_of_different_releases_are_named_and_do_not_wait_indefinitely(job):
    options = node_options(2)
    setup = "procguard.__version__ = '7.{}'; recovery.MIXED_START_S = 1"
    nodes = [launch(job, WAITS, *options, setup=setup.format(minor)) for minor in (1, 2)]
    assert job.wait(nodes) == [1, 1], job.logs()
    for node in nodes:
        assert "runs ProcGuard 7.1" in node.output and "runs ProcGuard 7.2" in node.output


@pytest.mark.slow
def test_a_relaunch_that_fails_before_its_resume_is_restarted(job):
    save(str(job.directory / "run"), step=5)
    script = "import os; assert int(os.environ['TORCHELASTIC_RESTART_COUNT'])"
    assert job.launch(script, "--checkpoint-dir=run").wait() == 0, job.logs()


# Its read of the directory ends only after the failed workers have been stopped, or never.
LATE_READ = """
import threading
from procguard.agent.command_line.cli import main
from procguard.agent.group import checkpoint_search, recovery

may_read = threading.Event()

def locate(name, original=checkpoint_search.locate):
    may_read.wait()
    return original(name)

def workers_stopped(self, original=recovery.Recovery.workers_stopped):
    original(self)
    if not {hangs}:
        may_read.set()

checkpoint_search.TIMEOUT_S = 1.0 if {hangs} else 1000.0
checkpoint_search.locate = locate
recovery.Recovery.workers_stopped = workers_stopped
main()
"""


@pytest.mark.parametrize(
    ("has_checkpoint", "hangs", "code"), [(True, False, 0), (False, False, 1), (True, True, 0)]
)
def test_an_early_failure_awaits_slow_storage_but_not_hung_storage(job, has_checkpoint, hangs, code):
    if has_checkpoint:
        save(str(job.directory / "run"), step=5)
    script = "import os; assert int(os.environ['TORCHELASTIC_RESTART_COUNT'])"
    launcher = (sys.executable, "-c", LATE_READ.format(hangs=hangs))
    assert job.launch(script, "--checkpoint-dir=run", launcher=launcher).wait() == code, job.logs()
