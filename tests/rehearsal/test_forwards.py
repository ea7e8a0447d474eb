"""The probe reads the state before a model's forward pass, and leaves compiled graphs whole."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.rehearsal.probe.forwards import Forwards


@pytest.fixture
def reported():
    modules = []
    Forwards(modules.append).install()
    yield modules
    nn.modules.module._global_forward_pre_hooks.popitem()


def test_each_place_that_calls_an_outermost_model_is_reported_once(reported):
    model = nn.Sequential(nn.Linear(2, 2))
    for _ in range(3):
        nn.ReLU()(model(torch.ones(2)))
    model(torch.ones(2))
    assert reported == [model, model]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_a_compiled_model_is_reported_without_a_graph_break(reported):
    model = torch.compile(nn.Sequential(nn.Linear(2, 2)), backend="eager", fullgraph=True)
    model(torch.ones(2)).sum().backward()
    assert reported == [model]
