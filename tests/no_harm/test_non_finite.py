"""Healthy jobs with NaN or infinite numbers are not restarted, and end with the weights of plain PyTorch."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer
from tests.adapters.torch.one_world.in_launcher import server  # noqa: F401
from tests.adapters.torch.one_world.nan.test_watch import launcher  # noqa: F401

pytestmark = pytest.mark.slow


def train(habit, directory=None):
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    model.mask = nn.Parameter(torch.tensor([0, 0, 0, -torch.inf if habit == "mask" else 0.0]))
    model.unused = nn.Parameter(torch.full([8], torch.nan if habit == "uninitialized" else 6e4).half())
    optimizer = torch.optim.AdamW(model.parameters())
    scaler = torch.amp.GradScaler("cpu", enabled=habit == "loss scaler")
    saver = directory and Checkpointer(directory, model, optimizer, {"scaler": scaler}, snapshot_every=1)
    for step in range(10):
        if habit == "later mask" and step == 5:
            model.mask.data[3] = -torch.inf
        loss = (model(torch.randn(4)) + model.mask).softmax(0)[0]
        if step == 5 and habit in ("loss scaler", "skips", "repairs"):
            loss = loss * torch.nan
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        if habit != "skips" or loss.isfinite():
            scaler.step(optimizer)
            scaler.update()
        for each in model.parameters() if habit == "repairs" else ():
            each.data.nan_to_num_()
        if saver:
            saver.end_step()
    if saver:
        saver.wait()
        assert saver.status().snapshot_step == 10
        saver.close()
    return model.weight.tolist()


@pytest.mark.parametrize("habit", ["mask", "later mask", "uninitialized", "loss scaler", "skips", "repairs"])
def test_a_look_alike_of_nan_weights_changes_nothing(tmp_path, request, caplog, habit):
    reasons = request.getfixturevalue("launcher").reasons
    assert train(habit, tmp_path) == train(habit)
    assert not reasons and "became NaN" not in caplog.text
