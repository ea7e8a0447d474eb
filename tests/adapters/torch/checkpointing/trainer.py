"""A training script with ProcGuard's checkpoints, and a plain PyTorch reference for its weights."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from collections import deque
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

GLOBAL_BATCH = 12


def setup(dropout=0.0, width=7):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Dropout(dropout), nn.Linear(width, 1)).double()
    inputs = torch.randn(60, 5, dtype=torch.float64)
    return model, TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())


def optimizers(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return optimizer, torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 9], 0.5)


def batch_of(data, step):
    return data[[(step * GLOBAL_BATCH + each) % len(data) for each in range(GLOBAL_BATCH)]]


def reference(steps, dropout=0.0):
    """Return the model and the optimizer of one process without ProcGuard."""
    model, data = setup(dropout)
    optimizer, scheduler = optimizers(model)
    for step in range(steps):
        inputs, targets = batch_of(data, step)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    return model, optimizer


def note(options, **fields):
    """Append an event to the journal that the tests read."""
    fields |= {"rank": int(os.environ.get("RANK", "0")), "replica": os.environ.get("REPLICA_GROUP_ID", "0")}
    with open(options.directory / "journal", "a") as file:
        file.write(json.dumps(fields) + "\n")


def inject(options, step):
    """Inject each fault ``STEP:RANK:ACTION`` once, at its step. Rank ``*`` means every process."""
    rank, replica = os.environ.get("RANK", "0"), os.environ.get("REPLICA_GROUP_ID", "0")
    for fault in options.faults:
        at, victim, action = fault.split(":")
        marker = options.directory / f"{fault}-{replica}-{rank}"
        if int(at) == step and victim in (rank, "*") and not marker.exists():
            marker.touch()
            note(options, event=action)
            if action.isdecimal():
                os._exit(int(action))
            time.sleep(3600) if action == "hang" else os.kill(os.getpid(), getattr(signal, action))


def with_prepare(options, model, data, arguments):
    from procguard.adapters.torch import prepare

    optimizer, scheduler = optimizers(model)
    seen = {"steps": 0, "recent": deque(maxlen=2)}
    manager, model, optimizer, loader = prepare(
        model,
        optimizer,
        DataLoader(data, 2, num_workers=options.workers),
        scheduler,
        global_batch_size=GLOBAL_BATCH,
        min_replica_size=options.min_replicas or int(os.environ.get("NUM_REPLICA_GROUPS", "1")),
        state_dict=lambda: seen,
        load_state_dict=seen.update,
        **arguments,
    )
    note(options, event="start", step=manager.current_step())
    while manager.current_step() < options.steps:
        optimizer.zero_grad()
        batches = loader.micro_batches()
        for inputs, targets in batches:
            (nn.functional.mse_loss(model(inputs), targets) / len(batches)).backward()
        if optimizer.step():
            seen["steps"] += 1
            seen["recent"].append({seen["steps"]})
            if manager.current_step() == options.corrupt_at and dist.get_rank() in options.corrupt_ranks:
                next(iter(optimizer.state.values()))["exp_avg"].add_(1)
            note(options, event="step", step=manager.current_step())
            inject(options, manager.current_step())
            time.sleep(options.pause)
    assert seen["steps"] == manager.current_step()
    assert seen["recent"] == deque(({step + 1} for step in range(seen["steps"])), 2)
    note(options, event="finished")
    manager.shutdown()


def with_checkpointer(options, model, data, arguments):
    from procguard.adapters.torch import Checkpointer

    rank, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    if ranks > 1 and not options.fsdp:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer, scheduler = optimizers(model)
    with Checkpointer(model=model, optimizer=optimizer, state={"scheduler": scheduler}, **arguments) as saver:
        note(options, event="start", step=saver.step)
        for step in range(saver.step, options.steps):
            inputs, targets = (each[rank::ranks] for each in batch_of(data, step))
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            scheduler.step()
            note(options, event="step", step=step + 1)
            inject(options, step + 1)
            saver.end_step()
            time.sleep(options.pause)
        note(options, event="finished")


def with_layout(options):
    """Train with the parallel layout ``options.layout``, on the same batch on all ranks.

    Record the losses.
    """
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    from procguard.adapters.torch import Checkpointer

    (model, data), ranks = setup(width=12), dist.get_world_size()
    mesh = dist.device_mesh.init_device_mesh(
        "cpu", (-(-ranks // 2), min(2, ranks)), mesh_dim_names=("dp", "tp")
    )
    if "tp" in options.layout:
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "3": RowwiseParallel()})
    if "sdp" in options.layout:
        fully_shard(model, mesh=mesh if options.layout == "hsdp" else mesh["dp"])
    # Like pipeline stages, the ranks have the same keys and shapes but different values.
    if options.layout == "stages":
        model[0].bias.detach().add_(dist.get_rank())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, foreach=False)
    with Checkpointer(options.directory / "checkpoints", model, optimizer) as saver:
        for step in range(saver.step, options.steps):
            inputs, targets = batch_of(data, step)
            optimizer.zero_grad()
            (loss := nn.functional.mse_loss(model(inputs), targets)).backward()
            optimizer.step()
            saver.end_step()
            note(options, event="step", step=step + 1, loss=loss.item())


class DividedMomentum(torch.optim.Optimizer):
    """SGD with momentum in which one rank updates each parameter, as in distributed Muon."""

    def __init__(self, parameters, *, has_all_keys):
        super().__init__(parameters, {"lr": 0.05})
        self._has_all_keys = has_all_keys

    @torch.no_grad()
    def step(self):
        for index, parameter in enumerate(self.param_groups[0]["params"]):
            owner = index % dist.get_world_size()
            if owner == dist.get_rank() or self._has_all_keys:
                momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
            if owner == dist.get_rank():
                parameter.sub_(momentum.mul_(0.9).add_(parameter.grad), alpha=0.05)
            dist.broadcast(parameter.data, owner)


def with_divided_optimizer(options, model, data):
    from procguard.adapters.torch import Checkpointer

    model = nn.parallel.DistributedDataParallel(model)
    optimizer = DividedMomentum(model.parameters(), has_all_keys=options.divided == "values")
    if options.divided == "local":
        optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.9)
        model.require_backward_grad_sync = False
    with Checkpointer(options.directory / "checkpoints", model, optimizer) as saver:
        for step in range(saver.step, options.steps):
            inputs, targets = batch_of(data, step)
            optimizer.zero_grad()
            offset = dist.get_rank() * (options.divided == "local")
            (loss := nn.functional.mse_loss(model(inputs), targets + offset)).backward()
            optimizer.step()
            saver.end_step()
            note(options, event="step", step=step + 1, loss=loss.item())


def main(words):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a test runner in the background ignores it
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--hsdp", action="store_true")
    parser.add_argument("--checkpointer", action="store_true")
    parser.add_argument("--layout", choices=["plain", "tp", "tp+fsdp", "hsdp", "stages"])
    parser.add_argument("--divided", choices=["keys", "values", "local"])
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--min-replicas", type=int)
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--corrupt-at", type=int)
    parser.add_argument("--corrupt-ranks", type=int, nargs="*", default=[0, 1])
    parser.add_argument("--faults", nargs="*", default=[])
    parser.add_argument("--options", type=json.loads, default={})
    options = parser.parse_args(words)
    model, data = setup()
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    if options.divided:
        with_divided_optimizer(options, model, data)
        return
    if options.layout:
        with_layout(options)
        return
    if options.fsdp:
        from torch.distributed.fsdp import fully_shard

        mesh = None
        if options.hsdp:
            mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        for module in (model[0], model[3], model):
            fully_shard(module, mesh=mesh)
    arguments = {"checkpoint_dir": options.directory / "checkpoints"} | options.options
    (with_checkpointer if options.checkpointer else with_prepare)(options, model, data, arguments)


if __name__ == "__main__" and sys.argv[1:]:
    main(sys.argv[1:])
elif __name__ == "__main__":
    import torch._dynamo  # preloaded, because creating the first optimizer would import it
    import torch.distributed.fsdp
    import torch.distributed.tensor.parallel

    import procguard.adapters.torch  # noqa: F401
    from tests.harness.forkserver import serve

    serve(main)
