"""A DDP script with dropout, whose state has tensors that all ranks share and tensors that they do not.

With ``--plain``, it trains without ProcGuard. Each rank saves its final state for the tests to compare.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch._dynamo  # preloaded, because creating the first optimizer would import it
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.snapshots.mirrors import schedule
from tests.adapters.torch.checkpointing import trainer
from tests.harness.forkserver import serve

WIDTH = 1000


class Momentum(torch.optim.Optimizer):
    """An optimizer that is not from ``torch.optim``, and has the same state on all ranks."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
            parameter.sub_(momentum.mul_(0.9).add_(parameter.grad), alpha=0.001)


def stateful(tensors):
    def load(saved):
        for name in tensors.keys() & saved.keys():  # a reseeded rank loads another rank's entries
            tensors[name].copy_(saved[name])

    return SimpleNamespace(state_dict=lambda: tensors, load_state_dict=load)


def train(options):
    dist.init_process_group("gloo")
    rank, (net, data) = dist.get_rank(), trainer.setup(dropout=0.3, width=WIDTH)
    model, optimizer, weight = (
        nn.parallel.DistributedDataParallel(net),
        Momentum(net.parameters()),
        net[0].weight,
    )
    torch.manual_seed(1 + rank)
    tensors = {
        "average": {"weight": weight.detach().clone()},
        "noise": {"weight": torch.zeros_like(weight)},
        "views": {"all": weight.detach()} | ({"one": net[3].weight.detach()} if rank == 1 else {}),
    }
    saver = None
    if not options.plain:
        state = {name: stateful(each) for name, each in tensors.items()}
        saver = Checkpointer(options.directory / "checkpoints", model, optimizer, state, **options.options)
        trainer.note(options, event="start", step=saver.step)
    for step in range(saver.step if saver else 0, options.steps):
        inputs, targets = (each[rank :: dist.get_world_size()] for each in trainer.batch_of(data, step))
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        tensors["average"]["weight"].lerp_(weight.detach(), 0.1)
        tensors["noise"]["weight"].add_(torch.rand_like(weight))
        if (step + 1, rank) == (options.diverge_at, 2):
            weight.data[0, 1] += 1
        if saver:
            trainer.inject(options, step + 1)
            saver.end_step()
            trainer.note(options, event="step", step=step + 1, mirror_step=saver.status().mirror_step)
            time.sleep(options.pause)
    final = tensors | {"model": net.state_dict(), "optimizer": optimizer.state_dict()["state"]}
    torch.save(final, options.directory / f"{'plain' if options.plain else 'final'}-{rank}.pt")
    dist.barrier()
    dist.destroy_process_group()
    if saver and not options.exit_handler:
        saver.close()


def main(words):
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("--steps", type=int, default=14)
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--diverge-at", type=int, help="the step in which one weight of rank 2 changes")
    parser.add_argument("--exit-handler", action="store_true")
    parser.add_argument("--no-retry-delay", action="store_true", help="retry a failed mirror immediately")
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--faults", nargs="*", default=[])
    parser.add_argument("--options", type=json.loads, default={})
    options = parser.parse_args(words)
    if options.no_retry_delay:
        schedule.RETRY_S = 0.0
    train(options)


if __name__ == "__main__":
    serve(main)
