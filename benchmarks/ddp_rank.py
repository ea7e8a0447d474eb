"""One of two data-parallel ranks, using PyTorch's DDP, torchft or ProcGuard.

The model has 4 MiB layers and the batch is small, so computing, averaging and applying the gradients
dominates a step. For each line ``{"steps": N}`` on stdin, it trains N steps and prints their times and its
memory use.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import click

from benchmarks.managers import PROCGUARD, TIMEOUT, TORCHFT, new_manager
from procguard.system.kernel_calls import sched_getaffinity

os.environ["OMP_NUM_THREADS"] = "1"  # two ranks share the machine
WIDTH = 1024
LAYER_MIB = 4 * WIDTH * WIDTH >> 20
BATCH = 4
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3

Trainer = tuple[Any, Any]
"""The wrapped model, and the optimizer."""


def plain(model: Any, rank: int, address: str) -> Trainer:
    """Use PyTorch's DDP. ``address`` is a FileStore path, because a TCPStore's name lookups can be slow."""
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo", store=dist.FileStore(address, 2), rank=rank, world_size=2)
    wrapped = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    return wrapped, torch.optim.SGD(wrapped.parameters(), lr=1e-3)


def torchft(model: Any, rank: int, address: str) -> Trainer:
    import torch
    from torchft import DistributedDataParallel, Optimizer, ProcessGroupGloo

    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # torchft logs about ten lines per step
    group = ProcessGroupGloo(timeout=TIMEOUT)
    manager = new_manager(TORCHFT, group, address, f"rank{rank}", 2, model.load_state_dict, model.state_dict)
    wrapped = DistributedDataParallel(manager, model, gradient_as_bucket_view=True)
    return wrapped, Optimizer(manager, torch.optim.SGD(wrapped.parameters(), lr=1e-3))


def procguard(model: Any, rank: int, address: str) -> Trainer:
    import torch

    from procguard.adapters.torch import DistributedDataParallel, Optimizer, ProcessGroupGloo

    manager = new_manager(
        PROCGUARD, ProcessGroupGloo(), address, f"rank{rank}", 2, model.load_state_dict, model.state_dict
    )
    wrapped = DistributedDataParallel(manager, model)
    return wrapped, Optimizer(manager, torch.optim.SGD(wrapped.parameters(), lr=1e-3))


KINDS: dict[str, Callable[[Any, int, str], Trainer]] = {
    "torch": plain,
    "torchft": torchft,
    "procguard": procguard,
}


def pin_to_core(rank: int) -> None:
    """Pin this rank to one core, as CPU launchers do. Otherwise step times vary by about 50%."""
    cores = sorted(sched_getaffinity())
    os.sched_setaffinity(0, {cores[rank % len(cores)]})


def configure_allocator() -> None:
    """Give every contender the glibc thresholds that ProcGuard's DDP wrapper would otherwise get alone.

    Setting them explicitly also disables glibc's dynamic adjustment; see mallopt(3).
    """
    for parameter, value in ((M_MMAP_THRESHOLD, 32 << 20), (M_TRIM_THRESHOLD, 64 << 20)):
        if not ctypes.CDLL(None).mallopt(parameter, value):
            raise RuntimeError(f"mallopt({parameter}, {value}) failed; this benchmark requires glibc")


def memory_mib(field: str) -> float:
    """Return a field of ``/proc/self/status``, such as ``VmRSS``, in MiB."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) / 1024 for line in status if line.startswith(field))


@click.command()
@click.argument("kind", type=click.Choice(list(KINDS)))
@click.argument("address")
@click.argument("mib", type=int)
@click.argument("rank", type=int)
def main(kind: str, address: str, mib: int, rank: int) -> None:
    """Train the number of steps that each line on stdin requests."""
    pin_to_core(rank)
    import torch

    configure_allocator()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    layers = max(1, mib // LAYER_MIB)
    model = torch.nn.Sequential(*[torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)])
    batch = torch.randn(BATCH, WIDTH)
    wrapped, optimizer = KINDS[kind](model, rank, address)
    gc.collect()
    for line in sys.stdin:
        times_ms = []
        for _ in range(json.loads(line)["steps"]):
            began = time.perf_counter()
            optimizer.zero_grad()
            wrapped(batch).sum().backward()
            optimizer.step()
            times_ms.append((time.perf_counter() - began) * 1000)
        click.echo(json.dumps({"times_ms": times_ms, "rss_mib": memory_mib("VmRSS")}))
    os._exit(0)


if __name__ == "__main__":
    main()
