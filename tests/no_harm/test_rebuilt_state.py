"""A ``Checkpointer`` script that rebuilds a part of its state resumes with the weights of plain PyTorch."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard import Checkpointer


class Layer(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)

    def prepare(self, step):
        """Runs after the resume, with the resumed step."""


class MasksOnce(Layer):
    has_mask = False

    def forward(self, inputs):
        if not self.has_mask:
            self.weight.register_hook(torch.triu)
            self.has_mask = True
        return super().forward(inputs)


class InitializesOnce(Layer):
    """Its flag has nothing to do with its hook, which the script registers in each process."""

    is_initialized = False

    def prepare(self, step):
        self.weight.register_hook(torch.triu)

    def forward(self, inputs):
        if not self.is_initialized:
            self.bias.data = -inputs.mean(0)
            self.is_initialized = True
        return super().forward(inputs)


class ReplaysDecay(Layer):
    temperature = 1.0

    def prepare(self, step):
        for _ in range(step):
            self.temperature *= 0.9

    def forward(self, inputs):
        self.temperature *= 0.9
        return super().forward(inputs) * self.temperature


def train(kind, steps, directory=None, **options):
    torch.manual_seed(0)
    model = kind()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with Checkpointer(directory, model, optimizer, **options) if directory else nullcontext() as saver:
        first = saver.step if saver else 0
        model.prepare(first)
        for _ in range(first, steps):
            optimizer.zero_grad()
            model(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            if saver:
                saver.end_step()
    return model.weight.tolist()


@pytest.mark.parametrize(
    ("kind", "restores"), [(MasksOnce, True), (InitializesOnce, True), (ReplaysDecay, False)]
)
def test_two_resumes_change_nothing(tmp_path, kind, restores):
    for steps in (3, 5, 8):
        assert train(kind, steps, tmp_path, restore_attributes=restores) == train(kind, steps)


def test_a_resume_names_the_attributes_that_it_restores(tmp_path, caplog):
    for steps in (3, 5):
        train(ReplaysDecay, steps, tmp_path)
    assert "model.temperature" in caplog.text and "restore_attributes=False" in caplog.text


def test_a_dictionary_keeps_the_edits_of_entries_that_training_has_not_changed(tmp_path):
    for launch in range(3):
        model = Layer()
        model.config = {"calls": 0, "scale": launch, "loss": {"weight": launch}}
        with Checkpointer(tmp_path, model) as saver:
            assert model.config == {"calls": launch, "scale": launch, "loss": {"weight": launch}}
            model.config["calls"] += 1
            saver.end_step()


def test_a_resume_names_an_entry_of_state_that_was_none_only_at_first(tmp_path, caplog):
    for _ in range(2):
        state = {"scaler": None, "best": None}
        with Checkpointer(tmp_path, Layer(), state=state) as saver:
            state["best"] = 0.5
            saver.end_step()
    assert "cannot be restored: state['best']." in caplog.text
