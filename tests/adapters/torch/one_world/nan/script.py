"""The last rank computes a NaN in step ``argv[2]``. ``argv[1]`` is never, once or always."""

from __future__ import annotations

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

when, faulty_step = sys.argv[1], int(sys.argv[2])
dist.init_process_group("gloo")
rank, checkpointer = dist.get_rank(), None
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 1)))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank)
if when != "never":
    from procguard.adapters.torch import Checkpointer

    checkpointer = Checkpointer(None, model, optimizer)
for step in range(checkpointer.step + 1 if checkpointer else 1, 21):
    inputs = torch.randn(4, 8)
    if (step, rank) == (faulty_step, 2) and (when == "always" or not Path("injected").exists()):
        Path("injected").touch()
        inputs *= torch.nan
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    if checkpointer:
        checkpointer.end_step()
if checkpointer:
    checkpointer.close()
Path(f"{when}-{rank}").write_text(repr(nn.utils.parameters_to_vector(model.parameters()).tolist()))
dist.barrier()
dist.destroy_process_group()
