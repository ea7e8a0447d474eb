"""ProcGuard's hidden threads do not harm a process that exits right after it has started them."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from procguard.system.kernel_calls import sched_getaffinity
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S

# On one core with real-time scheduling, a new thread first runs when the main thread sleeps.
WITHOUT_PREEMPTION = ["chrt", "--fifo", "1", "taskset", "--cpu-list", str(min(sched_getaffinity()))]
AT_SHUTDOWN = """
import sys, time

class AtShutdown:
    def __del__(self, action={action}):
        action()

sys.modules["late"] = type(sys)("late")
sys.modules["late"].value = AtShutdown()
"""
SLEEP_AT_SHUTDOWN = AT_SHUTDOWN.format(action="lambda sleep=time.sleep: sleep(0.1)")
START_PROGRESS_THREAD = "from procguard.client import progress\nwith progress.pause_progress(): pass"


@pytest.fixture
def without_preemption():
    if subprocess.run([*WITHOUT_PREEMPTION, "true"], capture_output=True, check=False).returncode:
        pytest.skip("real-time scheduling is not permitted")
    return WITHOUT_PREEMPTION


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", START_PROGRESS_THREAD], ids=["hook", "progress"])
def test_a_worker_that_exits_at_once_succeeds(tmp_path, without_preemption, ending):
    script = tmp_path / "train.py"
    script.write_text(SLEEP_AT_SHUTDOWN + ending)
    # The debug allocator overwrites freed memory, so that following a freed pointer always crashes.
    worker = [*without_preemption, "env", "PYTHONMALLOC=debug", sys.executable, str(script)]
    launcher = [sys.executable, "-m", "procguard.agent", "--standalone", "--no-python"]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), "TMPDIR": str(tmp_path)}
    done = subprocess.run(
        [*launcher, *worker], env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stderr


def test_a_start_during_the_shutdown_does_not_hang():
    script = "from procguard.containment.hidden_threads import start_hidden_thread as start\n"
    script += AT_SHUTDOWN.format(action="lambda start=start, run=print: (start(run, 'ran'), run('returned'))")
    done = subprocess.run(
        [sys.executable, "-u", "-c", script],
        cwd=REPOSITORY,
        capture_output=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert (done.stdout, done.stderr) == (b"returned\n", b"")
