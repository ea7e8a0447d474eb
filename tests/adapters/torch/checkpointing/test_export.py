"""``load_state_dict`` accepts what ``procguard checkpoints export`` writes."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from procguard.adapters.torch import Checkpointer
from tests.adapters.torch.checkpointing.runs import exported


def build():
    model = nn.Sequential(nn.Embedding(600, 500), nn.BatchNorm1d(500), nn.Linear(500, 600))
    model[2].weight = model[0].requires_grad_(False).weight
    for index, dtype in enumerate([torch.bool, torch.bfloat16, torch.uint8, torch.float8_e4m3fn, torch.half]):
        model.register_buffer(f"buffer{index}", (9 * torch.rand(3, 5)).to(dtype).T)
    model.register_buffer("empty", torch.zeros(2, 0))
    return model


def test_an_export_of_a_compiled_and_wrapped_model_with_tied_weights_loads_into_the_plain_model(tmp_path):
    model, plain = build(), build()
    expected = model.state_dict()
    model[2] = checkpoint_wrapper(model[2])
    compiled, optimizer = torch.compile(model, backend="eager"), torch.optim.SGD(model[1].parameters(), 0.1)
    with Checkpointer(tmp_path / "job", compiled, optimizer) as checkpointer:
        model(torch.arange(4)).square().mean().backward()
        optimizer.step()
        checkpointer.end_step()
    weights = exported(tmp_path / "job")
    plain.load_state_dict(weights)
    for key, value in plain.state_dict().items():
        assert weights[key].dtype == value.dtype and value.tolist() == expected[key].tolist(), key
