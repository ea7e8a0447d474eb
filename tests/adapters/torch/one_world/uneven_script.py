"""An epoch loop over shards of different sizes, with a ``Checkpointer`` if ``CHECKPOINTS`` is set.

The first argument names the way in which the ranks deal with that.
"""

from __future__ import annotations

import os
import sys
import time
from itertools import islice

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.torch import Checkpointer
from tests.adapters.torch.one_world import common

EPOCHS = 3
SIZES = {"join_with_accumulation": (9, 10, 10), "join_with_an_empty_shard": (7, 0, 5), "cycle": (4, 5, 5)}
BATCHES = SIZES.get(sys.argv[1], (4, 7, 5))


class Shard(IterableDataset):
    batches = BATCHES[common.rank()]

    def __iter__(self):
        return iter(torch.randn(2 * self.batches, 4))


def update():
    counts["updates"] += 1
    common.inject(counts["updates"])
    optimizer.step()
    optimizer.zero_grad()


def train(batch, weight=1.0):
    (model(batch).square().mean() * weight).backward()
    update()


def total(flag):
    dist.all_reduce(value := torch.tensor(int(flag)))
    return value.item()


def join(epoch):
    with model.join():
        for batch in loader:
            train(batch)


join_with_an_empty_shard = join


def join_with_a_limit(epoch):
    with model.join():
        for batch in islice(loader, 6 - (saver.first_batch if saver else 0)):
            train(batch)


def join_with_accumulation(epoch):
    """The longer shards have one more update, which follows their last batch."""
    optimizer.zero_grad()
    with model.join():
        for index, batch in enumerate(loader, saver.first_batch if saver else 0):
            model(batch).square().mean().backward()
            if index % 2:
                update()


def join_with_a_shard_that_becomes_empty(epoch):
    loader.dataset.batches = (4, 0 if common.rank() == 0 else 5, 4)[epoch]
    join(epoch)


def stop_with_the_shortest(epoch):
    for batch in loader:
        if total(False):
            return
        train(batch)
    total(True)


def pad_to_the_longest(epoch):
    batches = iter(loader)
    while total((batch := next(batches, None)) is not None):
        train(torch.ones(2, 4) if batch is None else batch, weight=float(batch is not None))


def cycle(epoch, pause_s=0.0):
    while counts["updates"] < 20:
        for batch in loader:
            train(batch)
            if counts["updates"] == 20:
                return
        time.sleep(pause_s)


def cycle_slowly(epoch):
    cycle(epoch, pause_s=0.6)


features, run_epoch = common.begin(), globals()[sys.argv[1]]
dist.init_process_group("gloo")
layers = torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
torch.manual_seed(common.rank())
if "stream" in features:
    loader = DataLoader(Shard(), 2)
else:
    loader = DataLoader(torch.stack(list(Shard())), 2, shuffle=True)
counts, saver = {"updates": 0}, None
if directory := os.environ.get("CHECKPOINTS"):
    saver = Checkpointer(directory, model, optimizer, {"counts": counts}, loader=loader, checkpoint_every=1)
epochs = 1 if "cycle" in sys.argv[1] else EPOCHS
for epoch in saver.epochs(epochs) if saver else range(epochs):
    run_epoch(epoch)
    dist.barrier()
if saver and run_epoch is not pad_to_the_longest:
    assert saver.step == counts["updates"]
common.write_result(model, **counts)
dist.barrier()
