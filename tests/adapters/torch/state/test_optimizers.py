"""What an optimizer trains outside of the model is restored, and so are the groups that a script holds."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer


def train(directory, steps, is_in_state):
    torch.manual_seed(0)
    model, temperature = nn.Linear(2, 2), torch.ones((), requires_grad=True)
    optimizer = torch.optim.Adam([*model.parameters(), temperature])
    group = optimizer.param_groups[0]
    arguments = (None, {"optimizer": optimizer}) if is_in_state else (optimizer,)
    checkpointer = directory and Checkpointer(directory, model, *arguments)
    for step in range(checkpointer.step if checkpointer else 0, steps):
        group["lr"] = 1 / (step + 2)
        optimizer.zero_grad()
        (model(torch.ones(2)) * temperature).square().sum().backward()
        optimizer.step()
        if checkpointer:
            checkpointer.end_step()
    if checkpointer:
        checkpointer.close()
    return model.weight.tolist(), temperature.item()


@pytest.mark.parametrize("is_in_state", [False, True])
def test_a_resume_equals_plain_pytorch(tmp_path, is_in_state):
    train(tmp_path, 2, is_in_state)
    assert train(tmp_path, 5, is_in_state) == train(None, 5, is_in_state)
