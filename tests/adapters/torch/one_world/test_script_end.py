"""The final checkpoint and the job's outcome follow from how the script has really ended."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.one_world.worlds import serving

pytestmark = pytest.mark.slow
HEAD = """
import contextlib, os, sys, tempfile, torch
from procguard import Checkpointer

def lose_directory():
    # A checkpoint that is being written in the background may create the directory again.
    while not os.path.isfile("run"):
        os.rename("run", tempfile.mkdtemp(dir="."))
        with contextlib.suppress(IsADirectoryError):
            open("run", "w").close()

model, loader = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(7, 1))
optimizer = torch.optim.SGD(model.parameters())
"""
STEPS = """
saver = Checkpointer("run", model, optimizer, {"scaler": None}, checkpoint_every=5, snapshot_every=5)
for step in range(7):
    optimizer.step()
    saver.end_step()
"""
EPOCHS = """
saver = Checkpointer("run", model, optimizer, loader=loader, snapshot_every=5)
for epoch in {epochs}:
    for batch in loader:
        optimizer.step()
    {before_break}
    break
print("trained", saver.step)
"""
BREAKS_WITHOUT_DIRECTORY = EPOCHS.format(epochs="saver.epochs(3)", before_break="lose_directory()")


@pytest.fixture(scope="module")
def server():
    with serving("procguard.adapters.torch.one_world.checkpointer") as server:
        yield server


@pytest.mark.parametrize(
    ("tail", "step"), [("sys.exit(0)", 7), ("sys.exit(1)", 5), ("raise SystemExit(1)", 5)]
)
def test_the_live_state_is_saved_only_after_a_success(job, server, tail, step):
    job.fork(server, job.directory, job.write("train.py", HEAD + STEPS + tail)).wait()
    assert max(CheckpointDirectory(job.directory / "run").steps()) == step, job.logs()


@pytest.mark.parametrize(
    "body",
    [
        STEPS + "lose_directory(); sys.exit()",
        BREAKS_WITHOUT_DIRECTORY,
        BREAKS_WITHOUT_DIRECTORY + "saver.close()",
    ],
    ids=["at exit", "at break", "at close"],
)
def test_a_failed_final_checkpoint_fails_the_script(job, server, body):
    process = job.fork(server, job.directory, job.write("train.py", HEAD + body))
    assert process.wait() == 1 and "could not write" in process.output.lower(), job.logs()


def test_the_last_line_names_a_stale_final_checkpoint(job):
    script = HEAD + EPOCHS.format(epochs="(kept := saver.epochs(3))", before_break="")
    assert (
        "steps after 5 are not saved" in job.launch(script, "--checkpoint-dir=run").finish().splitlines()[-1]
    )


def test_a_failure_after_an_early_stop_does_not_undo_it(job):
    script = (
        HEAD + EPOCHS.format(epochs="saver.epochs(3)", before_break="") + "raise SystemExit(int(sys.argv[1]))"
    )
    for status, steps in ((1, 7), (0, 7), (0, 14)):
        launcher = job.launch(script, "--checkpoint-dir=run", "--max-restarts=0", arguments=[status])
        assert launcher.wait() == status and f"trained {steps}" in launcher.output, job.logs()


CATCHES_ERROR = """
with Checkpointer("run", model, optimizer, loader=loader, checkpoint_every=5, snapshot_every=5) as saver:
    try:
        for epoch in saver.epochs(3):
            for batch in loader:
                model(batch if saver.step < 6 else None)
                optimizer.step()
    except TypeError:
        pass
sys.exit(1)
"""


def test_a_step_whose_error_the_script_has_caught_is_not_saved(job, server):
    assert job.fork(server, job.directory, job.write("train.py", HEAD + CATCHES_ERROR)).wait() == 1
    assert CheckpointDirectory(job.directory / "run").steps() == [5], job.logs()
