"""A Checkpointer names the training state that it was not given, and nothing else."""

from __future__ import annotations

import copy
import re
import weakref
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from torch import nn, optim

from procguard.adapters.torch import Checkpointer

NAMES = ["averaged", "generator", "numbers", "scaler", "scheduler", "second", "shadow"]


class Declaring:
    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class Script:
    def __init__(self):
        self.model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2), nn.Linear(2, 2))
        self.optimizer, self.second = (optim.Adam(each.parameters()) for each in self.model[:2])
        self.scheduler = optim.lr_scheduler.StepLR(self.optimizer, 1)
        self.scaler, self.averaged = torch.amp.GradScaler("cpu"), optim.swa_utils.AveragedModel(self.model)
        self.generator, self.numbers = torch.Generator(), np.random.default_rng(0)
        self.shadow, self.meter = Declaring(), Declaring()
        self.shadow.weights = [each.detach().clone() for each in self.model.parameters()]
        # None of the following needs to be saved.
        self.stateless, self.disabled = (
            optim.SGD(self.model[2].parameters()),
            torch.amp.GradScaler(enabled=False),
        )
        self.frozen, self.view = copy.deepcopy(self.model), self.model[:2]
        self.reseeded, self.default = torch.Generator(), torch.default_generator

    def train(self, directory, state):
        with Checkpointer(directory, self.model, self.optimizer, state) as saver:
            for step in range(9):
                sources = self.generator, self.reseeded.manual_seed(step), self.default
                batch = sum(torch.rand(2, generator=each) for each in sources) * self.numbers.random()
                self.model.zero_grad()
                self.scaler.scale(self.model(batch).sum()).backward()
                for each in (self.optimizer, self.second, self.stateless):
                    self.scaler.step(each)
                self.scaler.update()
                self.averaged.update_parameters(self.model)
                self.shadow.weights[0].data.lerp_(self.model[0].weight.data, 0.5)
                self.meter.count = step
                if step == 6:
                    self.scheduler.step()
                saver.end_step()


def named(caplog):
    return sorted(re.findall(r"\.(\w+) \(", " ".join(caplog.messages)))


def test_each_forgotten_object_is_named_once(tmp_path, caplog):
    Script().train(tmp_path, {})
    assert named(caplog) == NAMES


def test_nothing_is_named_if_it_is_saved_directly_or_by_another_object(tmp_path, caplog):
    script = Script()
    state, scheduler = {name: getattr(script, name) for name in NAMES}, script.scheduler
    state["scheduler"] = SimpleNamespace(state_dict=lambda: {**scheduler.state_dict()}, load_state_dict=id)
    script.train(tmp_path, state)
    assert not caplog.messages


def test_the_search_keeps_no_variable_alive(tmp_path):
    output = torch.ones(1)
    reference = weakref.ref(output)
    with Checkpointer(tmp_path, nn.Linear(1, 1)) as saver:
        saver.end_step()
        del output
        assert reference() is None
