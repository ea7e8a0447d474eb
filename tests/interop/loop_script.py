"""A small DDP loop for the cluster recipes. It trains until its directory has a file ``finish``."""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

from procguard import Checkpointer

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
finishing = torch.zeros(())
with Checkpointer(None, model, optimizer) as checkpointer:
    first_step = checkpointer.step
    while not finishing:
        optimizer.zero_grad()
        model(torch.randn(2)).square().sum().backward()
        optimizer.step()
        checkpointer.end_step()
        if checkpointer.step == first_step + 30:
            print(f"rank {dist.get_rank()} trains from step {first_step}", flush=True)
        if Path(os.environ["PROCGUARD_CHECKPOINT_DIR"], "finish").exists():
            finishing.fill_(1)
        dist.all_reduce(finishing)
        time.sleep(0.05)
dist.destroy_process_group()
