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
from tests.adapters.torch.one_world.scenarios.common import ACCUMULATION, BATCH, EPOCHS
from tests.harness.devices import BACKEND, DEVICE, select_device, to_device

torch.multiprocessing.set_start_method("fork", force=True)  # any other method would run this script again


@torch.no_grad()
def evaluate():
    network.eval()
    loss = network(**to_device(next(iter(DataLoader(common.Augmented(8), 8)))))["loss"]
    dist.all_reduce(loss)
    network.train()
    return loss.item()


def read_status():
    checkpointer.wait()
    return checkpointer.status()


select_device()
dist.init_process_group(BACKEND)
common.seed()
network, fault, checkpointer = common.Network().to(DEVICE), common.Fault(), None
model = torch.nn.parallel.DistributedDataParallel(network)
optimizer, scaler = torch.optim.AdamW(model.parameters(), 0.01), common.loss_scaler()
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=1, threshold=0.5)
data = common.Augmented()
loader = DataLoader(data, BATCH, sampler=DistributedSampler(data), num_workers=2, persistent_workers=True)
if "FAULT" in os.environ:
    from procguard.adapters.torch import Checkpointer

    state = {"scheduler": scheduler, "scaler": scaler}
    checkpointer = Checkpointer(None, model, optimizer, state, loader=loader)
for epoch in checkpointer.epochs(EPOCHS) if checkpointer else range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    network.begin_epoch()
    for index, batch in enumerate(loader, checkpointer.first_batch if checkpointer else 0):
        step, part = divmod(epoch * len(loader) + index, ACCUMULATION)
        if part == 0:
            fault.step_begins(step, read_status)
            optimizer.zero_grad()
        with model.no_sync() if part < ACCUMULATION - 1 else nullcontext():
            scaler.scale(model(**to_device(batch))["loss"]).backward()
        if part == ACCUMULATION - 1:
            scaler.step(optimizer)
            scaler.update()
            if step % 5 == 4:
                scheduler.step(evaluate())
common.write_result(network, scale=scaler.get_scale(), rate=scheduler.get_last_lr())
dist.destroy_process_group()
