"""The last rank computes a NaN in step ``argv[2]``. ``argv[1]`` is never, once or always.

With ``node``, it does so only on the first node that it runs on. A third argument selects FSDP2.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from tests.harness.devices import BACKEND, DEVICE, select_device

when, faulty_step = sys.argv[1], int(sys.argv[2])
select_device()
dist.init_process_group(BACKEND)
rank, checkpointer = dist.get_rank(), None
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 1)).to(DEVICE)
is_sharded = len(sys.argv) > 3
if is_sharded:
    fully_shard(model[0])
    fully_shard(model)
else:
    model = nn.parallel.DistributedDataParallel(model)
while Path("hold").exists():
    time.sleep(0.05)
marker = Path(f"injected-{os.getppid()}")
is_lasting = when == "always" or (when == "node" and marker.exists())
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(rank)
if when != "never":
    from procguard.adapters.torch import Checkpointer

    checkpointer = Checkpointer(None, model, optimizer)
for step in range(checkpointer.step + 1 if checkpointer else 1, 21):
    inputs = torch.randn(4, 8).to(DEVICE)
    if (step, rank) == (faulty_step, 2) and (is_lasting or not any(Path().glob("injected-*"))):
        marker.touch()
        inputs *= torch.nan
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    if checkpointer:
        checkpointer.end_step()
if checkpointer:
    checkpointer.close()
weights = [(each.full_tensor() if is_sharded else each).tolist() for each in model.parameters()]
Path(f"{when}-{rank}").write_text(repr(weights))
dist.barrier()
dist.destroy_process_group()
