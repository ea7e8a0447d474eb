"""Trains a LoRA adapter on frozen layers: NF4 of bitsandbytes, and an int8 tensor subclass of torchao.

The optimizer is not quantized, because another CPU could round its state to the next level.
"""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import bitsandbytes
import torch
import torch.distributed as dist
from one_world_job import BATCH, CHECKPOINTS, RANK, STEPS, adamw, seed_all
from shared import begin_step, weights_of, write_result
from torch import nn
from torchao.quantization import Int8WeightOnlyConfig, quantize_

WIDTH = 64


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = bitsandbytes.nn.Linear4bit(WIDTH, WIDTH, bias=False, quant_type="nf4").to("cpu")
        self.adapter = nn.Sequential(nn.Linear(WIDTH, 2, bias=False), nn.Linear(2, WIDTH, bias=False))

    def forward(self, x):
        return self.base(x) + self.adapter(x)


dist.init_process_group("gloo")
# A relaunch quantizes other weights, so the resume must load the stored ones and their scales.
seed_all(1 if any(Path().glob("run/step-*")) else 0)
projection, adapted = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False)), Adapted()
quantize_(projection.requires_grad_(False), Int8WeightOnlyConfig())
model = nn.Sequential(projection, nn.parallel.DistributedDataParallel(adapted))
optimizer, checkpointer = adamw(adapted.adapter), None
seed_all(RANK + 1)
if CHECKPOINTS:
    from procguard import Checkpointer

    checkpointer = Checkpointer(None, model, optimizer)

with checkpointer or nullcontext():
    for step in range(checkpointer.step if checkpointer else 0, STEPS):
        begin_step(step + 1)
        optimizer.zero_grad()
        model(torch.rand(BATCH, WIDTH)).square().mean().backward()
        optimizer.step()
        if checkpointer:
            checkpointer.end_step()
write_result(weights=weights_of(adapted.adapter), outputs=model(torch.rand(BATCH, WIDTH)).flatten().tolist())
