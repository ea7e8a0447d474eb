"""A DDP script with state that only several ranks have. Its arguments are a front end and a feature."""

from __future__ import annotations

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

from tests.adapters.torch.one_world import common

front_end, feature = sys.argv[1:]
STEPS, OPTIONS = 8, {"static_graph": feature == "static_graph"}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(33, 33) for _ in range(5))

    def forward(self, x):
        x = self.layers[3](self.layers[0](x))
        if feature == "static_graph":  # one layer is unused, and one gets two gradients
            for _ in range(2):
                x = checkpoint(self.layers[1], x, use_reentrant=True)
        else:
            x = self.layers[1](self.layers[4](x))
        return self.layers[2](x).square().mean()

    def before_step(self, step, optimizer):
        common.inject(step + 1)
        if feature == "zero" and step == 2:
            optimizer.add_param_group({"params": list(self.layers[0].parameters())})
        if feature == "zero" and step == 3:
            optimizer.param_groups[0]["lr"] /= 2
        self.zero_grad()
        if feature == "pruned" and step == 2:
            prune.l1_unstructured(self.layers[1], "weight", 0.3)


def optimizer_of(model):
    if feature == "zero":
        return ZeroRedundancyOptimizer(network.layers[1:].parameters(), torch.optim.AdamW, lr=0.01)
    if (front_end, feature) == ("checkpointer", "local_sgd"):
        return PostLocalSGDOptimizer(torch.optim.AdamW(model.parameters(), 0.01), PeriodicModelAverager(3, 2))
    return torch.optim.AdamW(model.parameters(), 0.01)


def add_hook(ddp):
    if feature == "local_sgd":
        ddp.register_comm_hook(PostLocalSGDState(None, None, 2, False), post_localSGD_hook)
    if feature == "powersgd":
        ddp.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)


def with_checkpointer(network):
    dist.init_process_group("gloo")
    add_hook(model := nn.parallel.DistributedDataParallel(network, **OPTIONS))
    optimizer, saver = optimizer_of(model), None
    if directory := os.environ.get("OBSERVE"):
        from procguard.adapters.torch import Checkpointer

        saver = Checkpointer(directory, model, optimizer)
    for step in range(saver.step if saver else 0, STEPS):
        network.before_step(step, optimizer)
        optimizer.zero_grad()
        model(rows[step * 3 + common.rank()]).backward()
        optimizer.step()
        if saver:
            saver.end_step()
    if saver:
        saver.close()


def with_lightning(network):
    import lightning

    class Strategy(lightning.pytorch.strategies.DDPStrategy):
        def _register_ddp_hooks(self):  # Lightning registers them only on GPUs
            add_hook(self.model)

    class Module(lightning.LightningModule):
        def on_train_batch_start(self, *_):
            self.network.before_step(self.global_step, self.trainer.optimizers[0])

        def training_step(self, batch):
            return self.network(batch)

        def configure_optimizers(self):
            return optimizer_of(self)

    common.begin()
    (module := Module()).network = network
    if feature == "local_sgd":  # the strategy averages the weights itself
        OPTIONS.update(ddp_comm_state=PostLocalSGDState(None, None, 2, False), model_averaging_period=3)
    options = {"accelerator": "cpu", "devices": 3, "max_epochs": 1, "barebones": True}
    lightning.Trainer(strategy=Strategy(**OPTIONS), **options).fit(module, torch.utils.data.DataLoader(rows))


torch.manual_seed(0)
network, rows = Network(), torch.randn(STEPS * 3, 4, 33)
{"checkpointer": with_checkpointer, "lightning": with_lightning}[front_end](network)
common.write_result(network)
dist.barrier()
