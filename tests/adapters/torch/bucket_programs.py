"""Training programs whose models have many gradient buckets, as large models do."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from procguard.adapters.torch import ProcessGroupGloo, prepare
from procguard.adapters.torch.replicas.gradients import ddp
from tests.adapters.torch import programs
from tests.adapters.torch.programs import replica, weights, whole_mesh
from tests.adapters.torch.reference import MAX_NORM, SAMPLES, Net, loss_of, optimizer_of
from tests.harness.forkserver import serve

WIDTH = 128


class CountingGroup(ProcessGroupGloo):
    def __init__(self):
        super().__init__()
        self.sizes = []

    def allreduce(self, buffers, op="sum", *, in_place=False, step=None):
        self.sizes.append(sum(each.numel() for each in buffers))
        return super().allreduce(buffers, op, in_place=in_place, step=step)


def interrupted(steps):
    """One rank of replica 1 fails in the middle of its third backward pass. Return the weights."""
    net = Net()
    sgd, scheduler = optimizer_of(net)
    manager, model, optimizer, loader = prepare(
        net, sgd, DataLoader(range(SAMPLES), 1), scheduler, min_replica_size=2, global_batch_size=6
    )
    faults = [MemoryError("injected")] if replica() and dist.get_rank() == 1 else []

    def fail(gradient):
        if faults and manager.current_step() == 2:
            raise faults.pop()

    net.blocks[0].down.weight.register_hook(fail)
    while manager.current_step() < steps:
        optimizer.zero_grad()
        try:
            for batch in loader.micro_batches():
                loss_of(model, batch).backward()
            model.clip_grad_norm_(MAX_NORM)
        except MemoryError as error:
            manager.report_error(error)
        optimizer.step()
    manager.shutdown()
    return {"weights": weights(model), "faults_left": len(faults)}


def kept_gradients():
    """Train without setting gradients to None, and return the weights.

    Parameter 0 is used in every step, 1 only in the first step, 2 only in a failed step, and 3 never.
    """
    model = nn.ParameterList([torch.ones(1) for _ in range(4)])
    sgd = torch.optim.SGD(model.parameters(), lr=1.0, weight_decay=0.5)
    manager, _, optimizer, _ = prepare(model, sgd, None)
    for used in ([0, 1], [0, 2], [0], [0]):
        optimizer.zero_grad(set_to_none=False)
        if 2 in used:
            manager.report_error(RuntimeError("injected"))
        sum(0 * model[index] for index in used).backward()
        optimizer.step()
    manager.shutdown()
    return weights(model)


class Shuffled(nn.Module):
    """A model whose blocks run in the given order, between two layers that belong to the root module."""

    def __init__(self, order):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.order = nn.Linear(2, WIDTH), order
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in order)
        self.last = nn.Linear(WIDTH, 1)

    def forward(self, x):
        x = self.first(x)
        for index in self.order:
            x = self.blocks[index](x).tanh()
        return self.last(x)


def traffic(mode, order):
    """Train three steps. Return the weights and two counts of sent gradient elements per step.

    The first count is taken when the backward pass reaches the model's first block, and the second at the end
    of the step.
    """
    net, group, early = Shuffled(order), CountingGroup(), []
    for module in (*net.blocks, net) if mode == "fsdp" else ():
        fully_shard(module, mesh=whole_mesh())
    net.blocks[order[0]].register_full_backward_pre_hook(lambda *_: early.append(sum(group.sizes)))
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    manager, model, optimizer, _ = prepare(net, sgd, None, pg=group, min_replica_size=2)
    sent = []
    while manager.current_step() < 3:
        group.sizes.clear()
        optimizer.zero_grad()
        model(torch.full((1, 2), replica() + dist.get_rank() / 2)).square().mean().backward()
        if optimizer.step():
            sent.append([early[-1], sum(group.sizes)])
    result = {"sent": sent, "weights": weights(model)}
    manager.shutdown()
    return result


if __name__ == "__main__":
    ddp.FIRST_BUCKET_MB = ddp.SMALL_BUCKET_MB = 1e-4
    programs.interrupted, programs.traffic = interrupted, traffic
    programs.kept_gradients = kept_gradients
    serve(programs.main)
