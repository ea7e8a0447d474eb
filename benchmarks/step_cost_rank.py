"""One process of ``benchmarks.step_cost``. It trains for as many steps as each line on a socket requests."""

from __future__ import annotations

import json
import os
import socket
import time
from contextlib import nullcontext
from typing import Any

import click
import torch
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.ddp_rank import configure_allocator
from benchmarks.managers import TIMEOUT, TORCHFT, new_manager

WIDTH, BATCH, SAMPLES = 32, 8, 40_000


def build(kind: str, tensors: int, processes: int, address: str) -> tuple[Any, Any, Any, Any]:
    """Return ProcGuard's Manager or None, the model, the optimizer and the loader."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*[torch.nn.Linear(WIDTH, WIDTH) for _ in range(tensors // 2)])
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    loader = DataLoader(TensorDataset(torch.randn(SAMPLES, WIDTH)), BATCH)
    if kind == "ProcGuard":
        from procguard.adapters.torch import prepare

        return prepare(model, optimizer, loader, checkpoint_dir="checkpoints", min_replica_size=processes)
    if kind == "DDP":
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    elif kind == TORCHFT:
        from torchft import DistributedDataParallel, Optimizer, ProcessGroupGloo

        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # torchft logs about ten lines per step
        group, name = ProcessGroupGloo(timeout=TIMEOUT), f"rank{os.environ['RANK']}"
        manager = new_manager(TORCHFT, group, address, name, 2, model.load_state_dict, model.state_dict)
        model = DistributedDataParallel(manager, model, gradient_as_bucket_view=True)
        optimizer = Optimizer(manager, optimizer)
    return None, model, optimizer, loader


@click.command()
@click.argument("kind")
@click.argument("tensors", type=int)
@click.argument("processes", type=int)
@click.argument("port", type=int)
@click.argument("address")
def main(kind: str, tensors: int, processes: int, port: int, address: str) -> None:
    """Train until the benchmark, which listens on PORT, disconnects. ADDRESS is torchft's lighthouse."""
    configure_allocator()
    torch.set_num_threads(1)
    manager, model, optimizer, loader = build(kind, tensors, processes, address)
    control = socket.create_connection(("127.0.0.1", port)).makefile("rw")
    steps, times_ms, began = int(control.readline()), list[float](), time.perf_counter()
    while steps:
        for (inputs,) in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            if optimizer.step() is False:
                continue  # a discarded step adds to the time of the next one
            times_ms.append((time.perf_counter() - began) * 1000)
            if len(times_ms) == steps:
                with manager.pause_progress("another library's turn") if manager else nullcontext():
                    control.write(json.dumps(times_ms) + "\n")
                    control.flush()
                    steps, times_ms = int(control.readline() or 0), []
            if not steps:
                break
            began = time.perf_counter()
    if manager is None:
        os._exit(0)
    manager.shutdown()


if __name__ == "__main__":
    main()
