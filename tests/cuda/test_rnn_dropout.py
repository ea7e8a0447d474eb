"""cuDNN's dropout between the layers of an RNN has a state of its own, which ``set_rng_state`` reseeds."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from procguard import Checkpointer
from tests.cuda.emulator import rnn_dropout

pytestmark = [pytest.mark.usefixtures("cuda"), pytest.mark.filterwarnings("ignore:Warning only once")]

STEPS = 6


def train(directory=None, *, last_step=STEPS, after_step=lambda step: None):
    with rnn_dropout.emulated():
        torch.manual_seed(0)
        model = torch.nn.RNN(4, 8, num_layers=2, dropout=0.5).cuda()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        protection = (
            Checkpointer(directory, model, optimizer, snapshot_every=1) if directory else nullcontext()
        )
        with protection as checkpointer:
            for step in range(checkpointer.step if checkpointer else 0, last_step):
                optimizer.zero_grad()
                model(torch.ones(3, 2, 4, device="cuda"))[0].square().mean().backward()
                optimizer.step()
                after_step(step)
                if checkpointer:
                    checkpointer.end_step()
        return [weight.tolist() for weight in model.parameters()]


def set_same_state(step):
    """As ``fork_rng`` and activation checkpointing do."""
    torch.cuda.set_rng_state(torch.cuda.get_rng_state())


def test_setting_the_same_rng_state_changes_plain_pytorchs_result():
    assert train() == train() != train(after_step=set_same_state)


@pytest.mark.parametrize("after_step", [lambda step: None, set_same_state], ids=["untouched", "reseeded"])
def test_snapshots_and_a_resume_leave_the_masks_as_in_plain_pytorch(tmp_path, after_step):
    expected = train(after_step=after_step)
    assert train(tmp_path / "healthy", after_step=after_step) == expected
    train(tmp_path / "resumed", last_step=STEPS // 2, after_step=after_step)
    assert train(tmp_path / "resumed", after_step=after_step) == expected


def test_a_resume_without_the_state_reports_a_difference(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("procguard.adapters.torch.model.rnn_dropout.save", lambda rnns: [])
        train(tmp_path, last_step=STEPS // 2)
    assert train(tmp_path) != train()
    assert "differs from the first attempt" in caplog.text
    assert "matches" not in caplog.text
