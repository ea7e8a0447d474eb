"""After an error in the code that saves, training continues, and the job states what it has lost."""

from __future__ import annotations

from contextlib import suppress

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.checkpointing.buffers import Copy
from procguard.adapters.torch.checkpointing.saving.background import StableTensors
from procguard.adapters.torch.checkpointing.saving.layout import Planner
from procguard.adapters.torch.checkpointing.saving.side_streams import SideStreams
from procguard.errors import CheckpointError
from procguard.exit_codes import DO_NOT_RETRY, FAILED, code_for
from procguard.snapshots.schedule import Schedule
from tests.adapters.torch.one_world.in_launcher import Crash, server  # noqa: F401

pytestmark = pytest.mark.usefixtures("server")

STEPS = 30
PLACES = [
    (Schedule, "vote"),
    (SideStreams, "wait"),
    (Planner, "lay_out"),
    (Copy, "run"),
    (StableTensors, "verify"),
]


def train(directory, place=PLACES[0], failing=(), *, crashes=False):
    """Make ``place`` raise in the steps ``failing``. Return the resumed step, and the steps that raised."""
    model = torch.nn.Linear(1, 1)
    model.bias.data.zero_()
    model.bias.grad = -torch.ones(1)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    original = getattr(*place)
    raised = []

    def faulty(*args, **kwargs):
        if step in failing:
            raised.append(step)
            raise RuntimeError("this operation is not supported")
        return original(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch, suppress(Crash):
        patch.setattr(*place, faulty)
        with Checkpointer(directory, model, optimizer, {"own": {}}, snapshot_every=1) as checkpointer:
            first = checkpointer.step
            for step in range(first + 1, STEPS + 1):
                optimizer.step()
                assert model.bias.item() == step
                checkpointer.end_step()
                checkpointer.wait()
            if crashes:
                raise Crash
    return first, raised


@pytest.mark.parametrize("place", PLACES)
def test_the_last_good_snapshot_stays(tmp_path, caplog, internal_errors, place):
    train(tmp_path, place, range(6, 99), crashes=True)
    assert caplog.messages[-1].startswith("The job is unprotected since step 5,")
    assert len(internal_errors()) == 1
    assert train(tmp_path) == (5, [])


@pytest.mark.parametrize("place", PLACES[1:])
def test_snapshots_are_retried_at_growing_intervals(tmp_path, caplog, internal_errors, place):
    assert train(tmp_path, place, range(15)) == (0, [1, 2, 4, 7, 12])
    assert "its snapshot of step 1 " not in caplog.text
    assert caplog.messages[-1] == "The job is saved again, since step 21."
    assert len(internal_errors()) == 1


def test_the_final_checkpoint_needs_no_copy(tmp_path, internal_errors):
    train(tmp_path, (Copy, "run"), range(99))
    assert len(internal_errors()) == 1
    assert train(tmp_path) == (STEPS, [])


def test_a_final_checkpoint_that_fails_fails_the_job(tmp_path, internal_errors):
    with pytest.raises(CheckpointError, match=f"step {STEPS}"):
        train(tmp_path, (Planner, "lay_out"), range(6, 99))
    assert len(internal_errors()) == 1
    assert train(tmp_path) == (5, [])


@pytest.mark.parametrize(("first_broken_step", "exit_code"), [(0, DO_NOT_RETRY), (6, FAILED)])
def test_a_job_that_has_never_saved_is_not_trained_again(
    tmp_path, internal_errors, first_broken_step, exit_code
):
    with pytest.raises(CheckpointError) as raised:
        train(tmp_path, (Planner, "lay_out"), range(first_broken_step, 99))
    assert code_for(raised.value) == exit_code
    assert internal_errors()
