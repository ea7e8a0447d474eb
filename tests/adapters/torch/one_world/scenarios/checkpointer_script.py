"""A hand-written DDP loop. Under torchrun, it runs without ProcGuard."""

# ruff: noqa: E402

from __future__ import annotations

import gc

gc.disable()  # collections would take a large share of the time of the imports

import os
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from tests.adapters.torch.one_world.scenarios import common
from tests.adapters.torch.one_world.scenarios.common import ACCUMULATION, BATCH, EPOCHS, STEPS_PER_EPOCH


class SeededAugmentation(common.Augmented):
    """A ``Checkpointer`` does not follow the loader, so the augmentation depends on the position alone."""

    def __getitem__(self, key):
        epoch, index = key
        noise = torch.rand(4, generator=torch.Generator().manual_seed(epoch * len(self) + index))
        return {"x": self.rows[index] + noise / 10, "labels": self.rows[index].sin().sum()}


def batches_from(first_step):
    data, keys = SeededAugmentation(), []
    sampler = DistributedSampler(data)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        keys += [(epoch, index) for index in sampler]
    remaining = keys[first_step * ACCUMULATION * BATCH :]
    return iter(DataLoader(data, BATCH, sampler=remaining, num_workers=2, generator=torch.Generator()))


@torch.no_grad()
def evaluate():
    network.eval()
    loss = network(**next(iter(DataLoader(common.Augmented(8), 8))))["loss"]
    dist.all_reduce(loss)
    network.train()
    return loss.item()


def read_status():
    checkpointer.wait()
    return checkpointer.status()


dist.init_process_group("gloo")
common.seed()
network, fault, checkpointer = common.Network(), common.Fault(), None
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer, scaler = torch.optim.AdamW(model.parameters(), 0.01), common.loss_scaler()
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=1, threshold=0.5)
if "FAULT" in os.environ:
    from procguard.adapters.torch import Checkpointer

    checkpointer = Checkpointer(None, model, optimizer, {"scheduler": scheduler, "scaler": scaler})
first_step = checkpointer.step if checkpointer else 0
batches = batches_from(first_step)
for step in range(first_step, EPOCHS * STEPS_PER_EPOCH):
    fault.step_begins(step, read_status)
    if step % STEPS_PER_EPOCH == 0:
        network.begin_epoch()
    optimizer.zero_grad()
    for part in range(ACCUMULATION):
        with model.no_sync() if part < ACCUMULATION - 1 else nullcontext():
            scaler.scale(model(**next(batches))["loss"]).backward()
    scaler.step(optimizer)
    scaler.update()
    if step % 5 == 4:
        scheduler.step(evaluate())
    if checkpointer:
        checkpointer.end_step()
if checkpointer:
    checkpointer.close()
common.write_result(network, scale=scaler.get_scale(), rate=scheduler.get_last_lr())
dist.destroy_process_group()
