"""What all scripts train: 300 tensors with 4.9 million parameters, until the benchmark stops them."""

from __future__ import annotations

import time
from typing import Any

import torch

from benchmarks.one_world.orders import RANK, begin_step

STEPS = 10**6
WIDTH, LAYERS = 180, 150
GPU_S = 0.2
"""The time for which a step sleeps in place of a GPU."""


def build() -> tuple[Any, Any]:
    torch.manual_seed(0)
    torch.set_flush_denormal(True)
    layers = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    return model, torch.optim.AdamW(model.parameters())


def train_step(model: Any, optimizer: Any, step: int) -> None:
    begin_step(step)
    time.sleep(GPU_S)
    optimizer.zero_grad()
    model(torch.full((2, WIDTH), float(step + RANK))).square().mean().backward()
    optimizer.step()
