"""The training task of the table, and its result in plain PyTorch. Imports nothing from ProcGuard."""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.data import DataLoader

SAMPLES, STEP_SIZE, EPOCHS = 24, 8, 4
STEPS_PER_EPOCH = SAMPLES // STEP_SIZE
STEPS = EPOCHS * STEPS_PER_EPOCH
INPUTS = torch.randn(SAMPLES, 3, generator=torch.Generator().manual_seed(1))


class Recipe(NamedTuple):
    """What a script means to train."""

    decay: str = "step"
    """Whether the learning rate decays after each "step" or each "epoch"."""
    weighs_epochs: bool = True
    """Whether the loss depends on the script's epoch variable."""
    shuffles: bool = True


class Model(nn.Module):
    """Returns the loss of a batch of sample indices.

    The gradient of ``shares`` is each sample's share of the loss. After averaging, it shows what an update
    was trained on, over all micro-batches, ranks and replicas, without help from the script or ProcGuard.
    """

    def __init__(self, seed=0, on_forward=lambda: None):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        self.hidden = nn.Parameter(torch.randn(3, 4, generator=generator) / 2)
        self.head = nn.Parameter(torch.randn(4, generator=generator) / 2)
        self.shares = nn.Parameter(torch.zeros(SAMPLES))
        self.on_forward = on_forward

    def evaluate(self, indices, epoch=None):
        self.on_forward()
        inputs = INPUTS[indices]
        errors = (inputs @ self.hidden).tanh() @ self.head - inputs[:, 0].sin()
        return errors.square().mean() * (1 + (epoch or 0) / 4) + self.shares[indices].mean()

    def forward(self, indices, epoch=None):
        return self.evaluate(indices, epoch)

    def samples(self):
        """Return the samples in the current gradient. Each appears as often as its share implies."""
        counts = (self.shares.grad * STEP_SIZE).round().long()
        return torch.arange(SAMPLES).repeat_interleave(counts).tolist()

    def weights(self):
        return torch.cat([each.detach().flatten() for each in self.parameters()]).tolist()


def sgd(parameters):
    """Return SGD with momentum. Adam would hide a wrongly scaled gradient."""
    return torch.optim.SGD(parameters, 0.1, momentum=0.5)


def decay(optimizer):
    """Return a scheduler whose rate depends on its own count, so that a lost count shows."""
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 0.9**count)


def data(batch_size, shuffles=True):
    generator = torch.Generator().manual_seed(5) if shuffles else None
    return DataLoader(range(SAMPLES), batch_size, shuffle=shuffles, generator=generator)


@cache
def reference(recipe):
    """Return the samples of each step, and the final weights."""
    model, loader, steps = Model(), data(STEP_SIZE, recipe.shuffles), []
    optimizer = sgd(model.parameters())
    scheduler = decay(optimizer)
    for epoch in range(EPOCHS):
        for batch in loader:
            optimizer.zero_grad()
            model(batch, epoch if recipe.weighs_epochs else None).backward()
            optimizer.step()
            steps.append(sorted(batch.tolist()))
            if recipe.decay == "step":
                scheduler.step()
        if recipe.decay == "epoch":
            scheduler.step()
    return steps, model.weights()
