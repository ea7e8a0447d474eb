"""Awkward but ordinary habits of training scripts. Imports nothing from ProcGuard.

A front end builds its script from a habit's ``data`` and ``model``, and calls the hooks where it offers them.
"""

from __future__ import annotations

import math
import random
import time

import numpy as np
import torch
from torch import nn

SAMPLES, BATCH, EPOCHS = 96, 4, 2
ODD_SAMPLE = 81


class Usual:
    """Regression with a small network, on samples in a fixed order."""

    max_norm = 1.0

    def __init__(self):
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)
        self.inputs = torch.randn(SAMPLES, 4)
        self.targets = self.inputs.sum(1, keepdim=True)
        self.network = nn.Sequential(nn.Linear(4, 8), *self.layers(), nn.Tanh(), nn.Linear(8, 1))
        self.calls = self.updates = 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {"inputs": self.inputs[index], "targets": self.targets[index]}

    def layers(self):
        return []

    def optimizer(self):
        optimizer = torch.optim.SGD(self.network.parameters(), 0.02, momentum=0.5)
        optimizer.register_step_post_hook(self._on_update)
        return optimizer

    def _on_update(self, *_):
        self.updates += 1

    def loss(self, model, inputs, targets):
        self.calls += 1
        return nn.functional.mse_loss(model(inputs), targets)

    def after_backward(self):
        pass

    def before_update(self):
        """Runs after clipping, except in Lightning."""

    def result(self):
        values = torch.cat([each.flatten().double() for each in self.network.state_dict().values()])
        return {"updates": self.updates, "forward passes": self.calls, "weights": values.tolist()}


class FarOffLabel(Usual):
    def __init__(self):
        super().__init__()
        self.targets[ODD_SAMPLE] += 3000


class OwnGenerator(FarOffLabel):
    def __init__(self):
        super().__init__()
        self.noise = torch.Generator().manual_seed(1)

    def loss(self, model, inputs, targets):
        return super().loss(model, inputs + 0.1 * torch.randn(inputs.shape, generator=self.noise), targets)


class OwnCounter(FarOffLabel):
    def loss(self, model, inputs, targets):
        return super().loss(model, inputs, targets) * min(1.0, self.calls / 30)


class OutlierAfterConvergence(Usual):
    """An ordinary batch has over a million times the norm of those before it."""

    def loss(self, model, inputs, targets):
        return super().loss(model, inputs, targets) * (1e-9 if 5 < self.calls < 45 else 1)


class BatchNorm(FarOffLabel):
    def layers(self):
        return [nn.BatchNorm1d(8)]


class Dropout(Usual):
    """Its masks depend on whether the loader draws a seed for its workers from the global generator."""

    def layers(self):
        return [nn.Dropout(0.3)]


class PythonAndNumpyNoise(FarOffLabel):
    def loss(self, model, inputs, targets):
        return super().loss(model, inputs * random.uniform(0.9, 1.1) + np.random.normal(0, 0.1), targets)


class LongPause(Usual):
    """The pause is as long as thousands of steps."""

    def after_backward(self):
        if self.calls == 30:
            time.sleep(6)


class UnusedLayer(Usual):
    def loss(self, model, inputs, targets):
        self.network[0].requires_grad_(self.calls % 3 > 0)
        return super().loss(model, inputs, targets)


class LogsGradients(Usual):
    def after_backward(self):
        assert all(torch.isfinite(each.grad).all() for each in self.network.parameters())


class NanSample(Usual):
    def __init__(self):
        super().__init__()
        self.targets[ODD_SAMPLE] = float("nan")


class RepairsNan(NanSample):
    def after_backward(self):
        for each in self.network.parameters():
            each.grad = torch.where(each.grad.abs() < 1e9, each.grad, 0)


class RepairsNanLate(NanSample):
    def before_update(self):
        for each in self.network.parameters():
            each.grad.nan_to_num_(0.0)


class SkipsNanBatch(NanSample):
    def loss(self, model, inputs, targets):
        self.last_loss = super().loss(model, inputs, targets)
        return self.last_loss

    def before_update(self):
        if math.isnan(self.last_loss.item()):
            self.network.zero_grad()


HABITS = (
    *(Usual, FarOffLabel, OwnGenerator, OwnCounter, OutlierAfterConvergence, BatchNorm),
    *(PythonAndNumpyNoise, UnusedLayer, LogsGradients, RepairsNan, RepairsNanLate, SkipsNanBatch),
)
