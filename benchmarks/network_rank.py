"""One rank of ``benchmarks.network``. Each node holds one replica of two ranks."""

from __future__ import annotations

import logging
import os
import socket
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch._dynamo  # each forked rank would otherwise import it for its optimizer
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.ddp_rank import LAYER_MIB, WIDTH, configure_allocator
from benchmarks.network_link import ADDRESSES, INTERFACE, Link
from procguard.adapters.torch import prepare

NODES = RANKS = 2
LIGHTHOUSE_PORT, STORE_PORT = 29510, 29600
LIGHTHOUSE = f"{ADDRESSES[0]}:{LIGHTHOUSE_PORT}"
TORCHFT_LIGHTHOUSE = f"{ADDRESSES[0]}:{LIGHTHOUSE_PORT + 10}"
TIMEOUT = timedelta(minutes=10)
HEAD_START_S = 0.2
"""Lets the request of the replica that is behind arrive before the other begins its step, as after a restart.

Otherwise the other replica would first discard a step that it began on the cached quorum.
"""


class Setup(NamedTuple):
    """A job. With the library "none", the replicas train independently, to time the backward pass."""

    library: str
    mode: str
    mib: int
    batch: int
    directory: str


class Trainer(NamedTuple):
    model: Any
    optimizer: Any
    manager: Any = None


class Layers(torch.nn.Sequential):  # type: ignore[misc]
    def forward(self, inputs: Any) -> Any:
        """Inside DDP, ``torch.compile`` would skip a ``forward`` that belongs to PyTorch."""
        for layer in self:
            inputs = layer(inputs)
        return inputs


def gradient_bytes(mib: int) -> int:
    return max(1, mib // LAYER_MIB) * LAYER_MIB << 20


def _connect(setup: Setup, world: str, rank: int, size: int) -> None:
    store = dist.FileStore(f"{setup.directory}/{setup.library}-{setup.mode}-{world}", size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=TIMEOUT)


def _shard(model: Any, mesh: Any) -> None:
    for module in (*model, model):
        fully_shard(module, mesh=mesh)


def _adamw(model: Any) -> Any:
    return torch.optim.AdamW(model.parameters(), lr=1e-5)


def _alone(setup: Setup, model: Any, node: int, rank: int) -> Trainer:
    if setup.mode == "fsdp":
        _connect(setup, str(node), rank, RANKS)
        _shard(model, init_device_mesh("cpu", (RANKS,)))
    return Trainer(model, _adamw(model))


def _torch(setup: Setup, model: Any, node: int, rank: int) -> Trainer:
    _connect(setup, "all", node * RANKS + rank, NODES * RANKS)
    if setup.mode != "fsdp":
        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        _shard(model, init_device_mesh("cpu", (NODES, RANKS), mesh_dim_names=("replicate", "shard")))
    return Trainer(model, _adamw(model))


def _procguard(setup: Setup, model: Any, node: int, rank: int) -> Trainer:
    _connect(setup, str(node), rank, RANKS)
    if setup.mode == "fsdp":
        _shard(model, init_device_mesh("cpu", (RANKS,)))
    os.environ["TORCHELASTIC_RUN_ID"] = f"{setup.mode}-{node}"
    names: dict[str, Any] = {"lighthouse_addr": LIGHTHOUSE, "job_id": setup.mode, "replica_id": str(node)}
    manager, model, optimizer, _ = prepare(model, _adamw(model), None, min_replica_size=NODES, **names)
    return Trainer(model, optimizer, manager)


def _torchft(setup: Setup, model: Any, node: int, rank: int) -> Trainer:
    """Its DDP hook after a sum within the replica, or the FSDP hook that torchtitan uses."""
    import torchft

    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # it logs about ten lines per step
    host = ADDRESSES[node]
    socket.gethostname = lambda: host  # its checkpoint transport has no argument for the address
    _connect(setup, str(node), rank, RANKS)
    store = dist.TCPStore(host, STORE_PORT, is_master=rank == 0, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=lambda _: None,
        state_dict=dict,
        min_replica_size=NODES,
        timeout=TIMEOUT,
        rank=rank,
        world_size=RANKS,
        store_addr=host,
        store_port=STORE_PORT,
        lighthouse_addr=f"http://{TORCHFT_LIGHTHOUSE}",
        replica_id=str(node),
        hostname=host,
        init_sync=False,
    )
    manager.store_of_the_group = store  # keeps it alive

    def average(state: Any, bucket: Any) -> Any:
        dist.all_reduce(bucket.buffer().div_(RANKS))
        return torchft.DistributedDataParallel._comm_hook(manager, bucket)

    if setup.mode == "plain":
        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        average.__annotations__ = {}  # DDP rejects annotations that are strings
        model.register_comm_hook(None, average)
    else:
        _shard(model, init_device_mesh("cpu", (RANKS,)))
        for module in model:
            module.set_all_reduce_hook(lambda shard: manager.allreduce(shard).wait())
    return Trainer(model, torchft.Optimizer(manager, _adamw(model)), manager)


LIBRARIES: dict[str, Callable[[Setup, Any, int, int], Trainer]] = {
    "none": _alone,
    "torch": _torch,
    "torchft": _torchft,
    "procguard": _procguard,
}


def _forget_state(trainer: Trainer) -> None:
    """Change every tensor too, because a heal leaves out those that the replica already has."""
    trainer.manager.load_state_dict({"step": 0, "batches_committed": 0})
    moments = [each for state in trainer.optimizer.state.values() for each in state.values()]
    for tensor in (*trainer.model.parameters(), *moments):
        tensor.detach().zero_()


def serve(setup: Setup, link: Link, index: int, orders: Any) -> None:
    """For each order ``(steps, falls_behind)``, train and send the times and the last loss."""
    node, rank = divmod(index, RANKS)
    link.enter(node)
    os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    sys.stdout = sys.stderr
    logging.disable(logging.WARNING)  # about the peers that are killed at the end
    configure_allocator()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    layers = [
        torch.nn.Linear(WIDTH, WIDTH, bias=False)
        for _ in range(gradient_bytes(setup.mib) // (LAYER_MIB << 20))
    ]
    for layer in layers:
        torch.nn.init.normal_(layer.weight, std=WIDTH**-0.5)
    trainer = LIBRARIES[setup.library](setup, Layers(*layers), node, rank)
    if setup.mode == "compiled":  # Inductor gets the same graphs, and has nothing to fuse in this model
        trainer = trainer._replace(model=torch.compile(trainer.model, backend="aot_eager"))
    torch.manual_seed(1 + index)
    inputs, targets = torch.randn(2, setup.batch, WIDTH)
    while True:
        steps, falls_behind = orders.recv()
        if falls_behind and node:
            _forget_state(trainer)
        elif falls_behind:
            time.sleep(HEAD_START_S)
        step_s, backward_s = [], []
        for _ in range(steps):
            began, committed = time.perf_counter(), False
            while committed is False:
                trainer.optimizer.zero_grad()
                loss = torch.nn.functional.mse_loss(trainer.model(inputs), targets)
                backward_began = time.perf_counter()
                loss.backward()
                backward_s.append(time.perf_counter() - backward_began)
                committed = trainer.optimizer.step()
            step_s.append(time.perf_counter() - began)
        orders.send({"step_s": step_s, "backward_s": backward_s, "loss": loss.item()})
