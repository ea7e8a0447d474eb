"""A DDP script over Gloo in the style of PyTorch's tutorials, for torchrun or ``procguard-run``."""

from __future__ import annotations

import gc
import os
import sys

import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record
from torch.nn.parallel import DistributedDataParallel


def train(rank: int) -> float:
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(3):
        inputs = torch.full((8, 4), float(rank + step))
        loss = model(inputs).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return model.module.weight.sum().item()


@record
def main() -> None:
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    weights = train(rank)
    total = torch.tensor([float(rank + 1)])
    dist.all_reduce(total)
    sys.stdout.write(
        f"rank {rank} of {size}: sum {total.item():.0f}, weights {weights:.5f}, {sys.argv[1:]}\n"
    )
    dist.barrier()  # Otherwise a failure could stop the other ranks before they print their result.
    gc.collect()  # If the DDP model outlives the group, PyTorch can deadlock when it frees the model.
    dist.destroy_process_group()
    if os.environ["RANK"] in sys.argv[1:]:
        raise ValueError(f"rank {rank} failed on request")


if __name__ == "__main__":
    main()
