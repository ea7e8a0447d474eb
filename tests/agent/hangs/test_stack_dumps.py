"""The agent saves a slow worker's stacks, but signals only a worker that it is about to terminate.

The signal makes ``faulthandler`` read the frames of running threads, which can crash the process.
"""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow
HEAD = """\
import faulthandler, json, os, pathlib, signal, sys, time
from procguard.client import report_step
from procguard.system.stacks import STACK_SIGNAL

stacks = pathlib.Path(os.environ["TORCHELASTIC_ERROR_FILE"]).with_name("stacks.txt")
report_step(1)
faulthandler.unregister(STACK_SIGNAL)
signal.signal(STACK_SIGNAL, lambda *_: print("signaled", "late" if stacks.exists() else "early", flush=True))
faulthandler.register(STACK_SIGNAL, chain=True)
"""
HANGS = """
def load_batch():
    time.sleep(1000)

load_batch()
"""
OUTLASTS_TIMER = """
def load_batch():
    timer = {"version": 1, "pid": os.getpid(), "scope_id": "load", "signal": 0}
    timer["expiration_time"] = time.time()
    pathlib.Path(os.environ["TORCHELASTIC_TIMER_FILE"]).write_text(json.dumps(timer) + "\\n")
    deadline = time.monotonic() + 30
    while not (stacks.exists() and "load_batch" in stacks.read_text()):
        assert time.monotonic() < deadline, "no stack was saved"
        time.sleep(0.05)

load_batch()
"""
LOGS = "--log-dir=logs", "--redirects=3"


def read(job, name):
    (path,) = job.directory.glob(f"logs/*/attempt_0/0/{name}")
    return path.read_text()


def test_a_worker_without_a_hook_is_signaled_only_after_its_timeout(job):
    launcher = job.launch(HEAD + HANGS, *LOGS, "--progress-timeout=2", "--diagnosis=off")
    assert launcher.wait() == 1, job.logs()
    assert "signaled early" not in read(job, "stdout.log")
    assert "load_batch" in read(job, "stacks.txt")


def test_a_timer_without_a_signal_saves_the_stack_and_leaves_the_worker_alone(job):
    launcher = job.launch(HEAD + OUTLASTS_TIMER, *LOGS, TORCHELASTIC_ENABLE_FILE_TIMER="1")
    _, errors = launcher.communicate()
    assert launcher.returncode == 0, errors
    assert "its timer 'load' expired" in errors
    assert read(job, "stdout.log") == ""
