"""A rank for ``benchmarks.node_loss``: ``METHOD``. It trains until it is killed.

METHOD is ``replicas``, ``snapshot``, or the steps between calls of ``async_save``. Each step also sleeps, as
a host does while a GPU computes.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard

from benchmarks.checkpoint_worker import AsyncSaves
from benchmarks.node_loss import JOURNAL, TABLE_BYTES

WIDTH, DEVICE_S = 128, 0.25


def note(step: int, **fields: Any) -> None:
    if os.environ["LOCAL_RANK"] == "0":
        with open(JOURNAL, "a", encoding="utf-8") as file:
            file.write(
                json.dumps({"at": time.time(), "host": socket.gethostname(), "step": step, **fields}) + "\n"
            )


def backward(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    time.sleep(DEVICE_S)
    model(torch.randn(4, WIDTH)).square().mean().backward()


def train_replica(dense: nn.Module) -> None:
    from procguard.adapters.torch import prepare

    manager, model, optimizer, _ = prepare(dense, torch.optim.AdamW(dense.parameters()), None)
    for _ in manager.steps(10**9):
        backward(model, optimizer)
        if optimizer.step():
            note(manager.current_step())


def train_world(dense: nn.Module, method: str) -> None:
    """Train with FSDP2 and a sharded table that, like experts or embeddings, never crosses the link.

    FSDP2 sends most of its state in every step, so a copy of that alone could not take five steps.
    """
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    model, rows = nn.Sequential(fully_shard(dense, mesh=mesh)), torch.randn(TABLE_BYTES // (4 * WIDTH), WIDTH)
    model.table = nn.Parameter(DTensor.from_local(rows, mesh, [Shard(0)]), requires_grad=False)
    optimizer = torch.optim.AdamW(dense.parameters())
    saver: Any
    if method == "snapshot":
        from procguard.adapters.torch import Checkpointer

        saver = Checkpointer(None, model, optimizer)
    else:
        saver = AsyncSaves(model, optimizer, int(method))
    for step in count(saver.step + 1):
        backward(model, optimizer)
        optimizer.step()
        model.table.to_local()[step % len(rows)] += 1
        saver.end_step()
        note(step, mirror_age_s=saver.status().mirror_age_s if method == "snapshot" else None)


if __name__ == "__main__":
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    if sys.argv[1] == "replicas":
        train_replica(layers)
    else:
        train_world(layers, sys.argv[1])
