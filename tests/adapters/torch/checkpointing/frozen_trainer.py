"""A rank that trains a head on a frozen base, and updates a teacher through ``.data``: ``ddp|fsdp NAME``.

The run named ``killed`` is killed once. Every run saves its final weights, without ProcGuard, as ``NAME.pt``.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

from procguard.adapters.torch import Checkpointer


def main(layout: str, name: str) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(800, 800).requires_grad_(False) for _ in range(3)), nn.Linear(800, 1))
    wrapped = fully_shard(model) if layout == "fsdp" else nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model[3].parameters())
    with Checkpointer(name, wrapped, optimizer, snapshot_every=1, checkpoint_every=5) as checkpointer:
        for step in range(checkpointer.step, 20):
            optimizer.zero_grad()
            wrapped(torch.full((2, 800), 1.0 + dist.get_rank())).square().mean().backward()
            if (name, step, dist.get_rank()) == ("killed", 13, 1) and not Path("marker").exists():
                Path("marker").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.step()
            if step % 3 == 1:
                model[1].weight.data.mul_(0.9)
            checkpointer.end_step()
    weights = get_model_state_dict(wrapped, options=StateDictOptions(full_state_dict=True))
    if dist.get_rank() == 0:
        torch.save(weights, f"{name}.pt")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
