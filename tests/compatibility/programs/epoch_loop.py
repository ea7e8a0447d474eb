"""An epoch loop without ``with``, whose model counts its calls in an attribute that it does not declare."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from one_world_job import BATCH, CHECKPOINTS, EPOCHS, RANK, STEPS_PER_EPOCH, Network, adamw, seed_all
from shared import Samples, begin_step, weights_of, write_result
from torch.utils.data import DataLoader, DistributedSampler

LOSS_SCALE = float(os.environ.get("LOSS_SCALE", "1"))


class Annealed(Network):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, x, labels):
        self.calls += 1
        return super().forward(x, labels + 1 / self.calls)


dist.init_process_group("gloo")
seed_all(0)
model, samples = torch.nn.parallel.DistributedDataParallel(Annealed()), Samples()
seed_all(RANK + 1)
loader = DataLoader(samples, BATCH, sampler=DistributedSampler(samples), num_workers=2)
optimizer = adamw(model)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
totals, checkpointer = {"loss": 0.0}, None
if CHECKPOINTS:
    from procguard import Checkpointer

    state = {"scheduler": scheduler, "totals": totals}
    checkpointer = Checkpointer(None, model, optimizer, state, loader=loader)

for epoch in checkpointer.epochs(EPOCHS) if checkpointer else range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for index, batch in enumerate(loader, checkpointer.first_batch if checkpointer else 0):
        begin_step(epoch * STEPS_PER_EPOCH + index + 1)
        loss = model(**batch)["loss"] * LOSS_SCALE
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        totals["loss"] += loss.item()
    scheduler.step()
write_result(weights=weights_of(model), loss=totals["loss"], calls=model.module.calls)
