"""The last rank's state cannot be read after the steps from ``argv[1]`` to ``argv[2]``."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch import Checkpointer


def read_state():
    if dist.get_rank() == dist.get_world_size() - 1 and int(sys.argv[1]) <= completed <= int(sys.argv[2]):
        raise OSError("the scratch disk is gone")
    return {}


dist.init_process_group("gloo")
model, completed = nn.parallel.DistributedDataParallel(nn.Linear(256, 256)), 0
optimizer = torch.optim.SGD(model.parameters())
state = {"cache": SimpleNamespace(state_dict=read_state, load_state_dict=dict)}
with Checkpointer(None, model, optimizer, state, snapshot_every=1) as checkpointer:
    for completed in range(checkpointer.step + 1, 21):  # noqa: B007
        model(torch.ones(256)).sum().backward()
        optimizer.step()
        checkpointer.end_step()
dist.destroy_process_group()
