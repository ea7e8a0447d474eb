"""An epoch loop over an ``IterableDataset`` that is long enough for a bookmark in each loader worker."""

from __future__ import annotations

import torch
from one_world_job import CHECKPOINTS, EPOCHS, RANK, STEPS_PER_EPOCH, adamw, join_world
from shared import augmented, begin_step, weights_of, write_result
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

BATCH, ACCUMULATION, WORKERS = 8, 16, 2
SAMPLES_PER_WORKER = STEPS_PER_EPOCH * ACCUMULATION * BATCH // WORKERS
EARLY_SAMPLE = 10 * BATCH
"""It comes after the batches that a resume compares, and before the first bookmark."""


class Stream(IterableDataset):
    def __init__(self):
        self.position = 0

    def __iter__(self):
        worker = get_worker_info().id
        while self.position < SAMPLES_PER_WORKER:
            if self.position == EARLY_SAMPLE:
                with open("early-reads", "a") as file:
                    file.write(f"{RANK}/{worker}\n")
            self.position += 1
            yield augmented(torch.tensor([self.position / 256, self.position % 7 / 8, RANK, worker]))
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(join_world())
loader = DataLoader(Stream(), BATCH, num_workers=WORKERS)
optimizer, checkpointer = adamw(model), None
if CHECKPOINTS:
    from procguard import Checkpointer

    checkpointer = Checkpointer(None, model, optimizer, loader=loader)

for epoch in checkpointer.epochs(EPOCHS) if checkpointer else range(EPOCHS):
    for index, batch in enumerate(loader, checkpointer.first_batch if checkpointer else 0):
        if index % ACCUMULATION == 0:
            begin_step(epoch * STEPS_PER_EPOCH + index // ACCUMULATION + 1)
        (model(**batch)["loss"] / ACCUMULATION).backward()
        if (index + 1) % ACCUMULATION == 0:
            optimizer.step()
            optimizer.zero_grad()
write_result(weights=weights_of(model))
