"""With ``--checkpoint-dir`` and no ``--max-restarts``, only a job that has a snapshot is restarted."""

from __future__ import annotations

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


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(("options", "starts"), [((), 4), (("--max-restarts=0",), 1)])
def test_a_job_with_a_snapshot_is_restarted_until_it_makes_no_progress(job, options, starts):
    pytest.importorskip("torch")
    assert starts_of(job, CHECKPOINTED, *options) == starts


@pytest.mark.slow
def test_a_restart_takes_over_the_lock_of_an_interrupted_build(job):
    pytest.importorskip("torch")
    assert starts_of(job, BUILDS, "--max-restarts=1", code=0) == 2
    assert not (job.directory / "lock").exists()
