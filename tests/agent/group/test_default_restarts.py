"""With ``--checkpoint-dir`` and no ``--max-restarts``, only a job that has a snapshot is restarted."""

from __future__ import annotations

import sys

import pytest

STARTS = "import os\nprint(file=open('starts', 'a'), flush=True)\n"
CHECKPOINTED = f"""{STARTS}
from types import SimpleNamespace
from procguard.adapters.torch import Checkpointer
with Checkpointer(state={{"own": SimpleNamespace(state_dict=dict, load_state_dict=dict)}}) as checkpointer:
    if not checkpointer.step:
        checkpointer.end_step()
    os._exit(7)
"""
LONG_STEP = """
from procguard.agent.command_line.cli import main
from procguard.agent.hangs.detector import HangDetector

def check(self, *arguments, original=HangDetector.check):
    print("obstacle:", self.restart_obstacle, flush=True)
    return original(self, *arguments)

HangDetector.check = check
main()
"""
BUILDS = f"""{STARTS}
from torch.utils.file_baton import FileBaton
baton = FileBaton("lock")
assert baton.try_acquire()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os._exit(7)
baton.release()
"""


def starts_of(job, script, *options, code=7):
    assert job.launch(script, "--checkpoint-dir=run", *options).wait() == code, job.logs()
    return (job.directory / "starts").read_text().count("\n")


def test_a_job_without_a_snapshot_is_not_restarted(job):
    assert starts_of(job, f"{STARTS}os._exit(7)") == 1


@pytest.mark.subset("options0-4")
@pytest.mark.slow
@pytest.mark.parametrize(("options", "starts"), [((), 4), (("--max-restarts=0",), 1)])
def test_a_job_with_a_snapshot_is_restarted_until_it_makes_no_progress(job, options, starts):
    pytest.importorskip("torch")
    assert starts_of(job, CHECKPOINTED, *options) == starts


@pytest.mark.slow
def test_a_restart_takes_over_the_lock_of_an_interrupted_build(job):
    pytest.importorskip("torch")
    assert starts_of(job, BUILDS, "--max-restarts=1", code=0) == 2
    assert not (job.directory / "lock").exists()


def test_a_hang_before_the_first_snapshot_is_no_reason_to_restart(job):
    launcher = (sys.executable, "-c", LONG_STEP)
    running = job.launch("import time; time.sleep(1000)", "--checkpoint-dir=run", launcher=launcher)
    running.expect("obstacle: --max-restarts allows no further restart")
    running.terminate()
    assert running.wait() == 143
