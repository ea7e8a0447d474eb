"""Tensors in ``state`` that share the memory of weights still do after a resume."""

from __future__ import annotations

import copy

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch import Checkpointer


def test_an_average_that_caches_its_tensors_keeps_following_the_model(tmp_path):
    for last in (2, 4):
        model = torch.nn.Linear(1, 1, bias=False)
        model.weight.data.zero_()
        held = {"sum": copy.deepcopy(model), "pair": None}
        with Checkpointer(tmp_path, model, torch.optim.SGD(model.parameters()), {"held": held}) as saver:
            for _ in range(saver.step, last):
                model.weight.data += 1
                if held["pair"] is None:
                    held["pair"] = held["sum"].state_dict()["weight"], model.state_dict()["weight"]
                held["pair"][0].add_(held["pair"][1])
                saver.end_step()
    assert held["sum"].weight.item() == 1 + 2 + 3 + 4
