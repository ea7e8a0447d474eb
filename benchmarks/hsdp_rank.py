"""One of four ranks that train a transformer with HSDP, either torch's own or ``prepare()`` over FSDP2."""

from __future__ import annotations

import ctypes
import json
import os
import sys
import time
from typing import Any

import click

from benchmarks.ddp_rank import configure_allocator, memory_mib, pin_to_core

REPLICAS = RANKS = 2
LAYERS, HEADS, TOKENS = 4, 4, 64


class _HeapInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("hblkhd", ctypes.c_size_t),  # in blocks that have their own mapping
        ("between", ctypes.c_size_t * 2),
        ("uordblks", ctypes.c_size_t),  # in other blocks
        ("after", ctypes.c_size_t * 2),
    )


def live_heap_mib() -> float:
    """Return the size of malloc's blocks in use. Unlike RSS, it omits the freed blocks that glibc keeps."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _HeapInfo
    heap = mallinfo()
    return float(heap.uordblks + heap.hblkhd) / 2**20


def build(kind: str, directory: str, address: str, width: int, index: int) -> tuple[Any, Any]:
    """Return the sharded model and its optimizer."""
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    size = REPLICAS * RANKS if kind == "torch" else RANKS
    world, rank = divmod(index, size)
    store = dist.FileStore(f"{directory}/{kind}-{world}", size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    if kind == "torch":
        mesh = init_device_mesh("cpu", (REPLICAS, RANKS), mesh_dim_names=("replicate", "shard"))
    else:
        mesh = init_device_mesh("cpu", (RANKS,))
    torch.manual_seed(0)
    layers = [torch.nn.TransformerEncoderLayer(width, HEADS, 4 * width, dropout=0.0) for _ in range(LAYERS)]
    model = torch.nn.Sequential(*layers)
    for module in (*layers, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    if kind == "torch":
        return model, optimizer
    from procguard.adapters.torch import prepare

    os.environ["TORCHELASTIC_RUN_ID"] = str(world)
    return prepare(
        model, optimizer, None, min_replica_size=REPLICAS, lighthouse_addr=address, replica_id=str(world)
    )[1:3]


@click.command()
@click.argument("kind", type=click.Choice(["torch", "procguard"]))
@click.argument("directory")
@click.argument("address")
@click.argument("width", type=int)
@click.argument("index", type=int)
def main(kind: str, directory: str, address: str, width: int, index: int) -> None:
    """For each line {"steps": N} on standard input, train N steps and print times and memory."""
    pin_to_core(index)
    import torch

    configure_allocator()
    torch.set_num_threads(1)
    model, optimizer = build(kind, directory, address, width, index)
    torch.manual_seed(index)
    inputs, targets = torch.randn(2, TOKENS, 1, width)
    for line in sys.stdin:
        times_ms = []
        for _ in range(json.loads(line)["steps"]):
            began = time.perf_counter()
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(inputs), targets)
            loss.backward()
            if optimizer.step() is False:
                raise RuntimeError("a step did not commit")
            times_ms.append((time.perf_counter() - began) * 1000)
        memory = {"heap_mib": live_heap_mib(), "peak_mib": memory_mib("VmHWM")}
        click.echo(json.dumps({"times_ms": times_ms, "loss": loss.item(), **memory}))
    os._exit(0)


if __name__ == "__main__":
    main()
