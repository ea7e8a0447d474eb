"""A hand-written epoch loop."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import islice
from types import SimpleNamespace

import torch
from torch.utils.data import DataLoader

from procguard import Checkpointer
from tests.adapters.torch.one_world.generated import sources
from tests.adapters.torch.one_world.generated.comparison import Network, checksum

CHOICES = {
    "epochs": [1, 2, 4],
    "accumulation": [2, 3],
    "limit": [1, 3, 4],
    "validates": [True],
    "peeks": [True],
    "recreates": [True],
    "renews_iterator_in": [1, 2],
    "stops_after": [0, 1],
    "transform": list(sources.LATER_TRANSFORMS),
}


def loader_of(example):
    source = sources.source_of(example)
    is_endless = isinstance(source, Iterator) and not isinstance(source, sources.Wrapper)
    return sources.Sliced(source) if is_endless else source


def train(example, attempt):
    model = Network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    progress = SimpleNamespace(step=0)
    loaders = [] if example.get("recreates") else [loader_of(example)]
    with ExitStack() as stack:
        saver = SimpleNamespace(epochs=range, first_batch=0, follow=lambda loader: loader)
        if attempt.options:
            state = {"scheduler": scheduler, "progress": progress}
            saver = Checkpointer(
                attempt.directory / "run", model, optimizer, state, loader=loaders, **attempt.options
            )
            stack.enter_context(saver)
        if loaders and example.get("peeks"):
            with torch.no_grad():
                next(iter(loaders[0]))
        for epoch in saver.epochs(example.get("epochs", 3)):
            loader = loaders[0] if loaders else saver.follow(loader_of(example))
            sources.set_epoch(loader, epoch)
            sources.begin_phase(example, loader, epoch)
            has_iterator = isinstance(loader, sources.KeepsIterator) and loader.running is not None
            if has_iterator and epoch == example.get("renews_iterator_in"):
                loader.start()
            batches = islice(loader, example.get("limit", 100) - saver.first_batch)
            for index, batch in enumerate(batches, saver.first_batch):
                attempt.record("batch", progress.step, (epoch, index, checksum(batch["x"])))
                model(**batch)["loss"].backward()
                if not index % example.get("accumulation", 1):
                    optimizer.step()
                    optimizer.zero_grad()
                    progress.step += 1
            if example.get("validates"):
                attempt.record("evaluate", progress.step, score_of(model))
            scheduler.step()
            if epoch == example.get("stops_after"):
                break
    return {"weights": checksum(*model.parameters()), "steps": progress.step}


@torch.no_grad()
def score_of(model):
    return sum(model(**batch)["loss"].item() for batch in DataLoader(sources.Samples(3), 2))
