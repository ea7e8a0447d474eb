"""The model, data and optimizer that the training scripts and the reference share."""

from __future__ import annotations

import torch
from torch import nn

BATCH = 4
GLOBAL_BATCH = 24
SAMPLES = 250
MAX_NORM = 1.0
WRONG_FACTOR = -30.0
"""Scales the loss to produce gradients that are finite but wrong."""


def build() -> tuple[torch.Tensor, torch.Tensor, nn.Sequential]:
    """Return the features, the targets and the model, in float64 so that rounding cannot hide an error."""
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(0)
    features = torch.randn(SAMPLES, 6)
    model = nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Dropout(0.2), nn.Linear(9, 1))
    return features, features.sin().sum(1, keepdim=True), model


def optimize(model: nn.Module) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    """Return an optimizer and a scheduler. Both have state that a replica must heal."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3000)
