"""Small models and their data. At full size, their tensors exceed 1 MiB, and are copied in the background."""

from __future__ import annotations

import torch
from torch import nn

from tests.gpu.scripts.this_worker import PLAN

BATCH = 8
CHANNELS = 32
LENGTH = 4 if PLAN.is_tiny else 256
WIDTH = 16 if PLAN.is_tiny else 512
LAYERS = 2 if PLAN.is_tiny else 3


def transformer(dropout=0.1):
    layers = [
        nn.TransformerEncoderLayer(WIDTH, 8, 4 * WIDTH, dropout, "gelu", batch_first=True, norm_first=True)
        for _ in range(LAYERS)
    ]
    return nn.Sequential(nn.Linear(CHANNELS, WIDTH), *layers, nn.Linear(WIDTH, CHANNELS))


def convolutions():
    blocks = [
        nn.Sequential(nn.Conv1d(LENGTH, LENGTH, 5, padding=2), nn.BatchNorm1d(LENGTH), nn.ReLU())
        for _ in range(LAYERS)
    ]
    return nn.Sequential(nn.Conv1d(LENGTH, LENGTH, 1), *blocks)


def wide():
    width = 16 * WIDTH
    hidden = nn.Linear(width, width)
    return nn.Sequential(nn.Linear(CHANNELS, width), nn.GELU(), hidden, nn.GELU(), nn.Linear(width, CHANNELS))


class Recurrent(nn.LSTM):
    def __init__(self):
        super().__init__(CHANNELS, CHANNELS, num_layers=2, dropout=0.3, batch_first=True)

    def forward(self, inputs):
        return super().forward(inputs)[0]


def planned():
    """Return the model that the plan's features select."""
    if PLAN.has("conv"):
        return convolutions()
    if PLAN.has("lstm"):
        return Recurrent()
    return wide() if PLAN.has("large") else transformer()


def samples(count):
    return torch.randn(count, LENGTH, CHANNELS, generator=torch.Generator().manual_seed(1), device="cpu")


def loss_of(model, inputs):
    return (model(inputs).float() - inputs.flip(1)).square().mean()
