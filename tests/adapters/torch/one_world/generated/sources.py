"""The forms in which scripts feed a training loop. None of them knows about ProcGuard."""

from __future__ import annotations

import itertools
import random

import numpy as np
import torch
from torch.utils import data
from torch.utils.data import DataLoader


class Scale(torch.nn.Module):
    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def forward(self, row):
        return row * self.factor


class Compose:
    def __init__(self, *transforms):
        self.transforms = list(transforms)

    def __call__(self, row):
        for transform in self.transforms:
            row = transform(row)
        return row


def negated(row):
    return -row


LATER_TRANSFORMS = {
    "function": lambda: negated,
    "composed": lambda: Compose(Scale(2), negated),
    "sequential": lambda: torch.nn.Sequential(Scale(2), torch.nn.Tanh()),
}


def begin_phase(example, loader, epoch):
    """Replace the transform once, so that a resume in a later epoch does not repeat the assignment."""
    if epoch == 1 and "transform" in example and type(loader) is DataLoader:
        loader.dataset.transform = LATER_TRANSFORMS[example["transform"]]()


class Samples(data.Dataset):
    def __init__(self, length, is_noisy=False):
        self.rows = torch.randn(length, 4, generator=torch.Generator().manual_seed(length))
        self.is_noisy = is_noisy
        self.own = np.random.default_rng(length)
        self.transform = Compose()

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.transform(self.rows[index])
        if self.is_noisy:
            row = row + (torch.rand(()) + random.random() + np.random.rand() + self.own.random()) / 10
        return {"x": row, "labels": index % 2, "input_ids": torch.tensor([index % 5])}


class Mixing(Samples):
    """Mixes each sample with a recent one, as a mosaic augmentation does."""

    def __init__(self, *args):
        super().__init__(*args)
        self.recent = []

    def __getitem__(self, index):
        self.recent = [*self.recent[-3:], index]
        sample = super().__getitem__(index)
        return sample | {"x": sample["x"] + self.rows[self.recent[0]]}


class DeclaredMixing(Mixing):
    def state_dict(self):
        return {"recent": self.recent}

    def load_state_dict(self, state):
        self.recent = state["recent"]


class Stream(data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        order = list(range(len(self.samples)))
        if worker := data.get_worker_info():
            order = order[worker.id :: worker.num_workers]
        random.shuffle(order)
        return map(self.samples.__getitem__, order)


class Reshuffling(data.Sampler):
    """Each order depends on all earlier ones."""

    def __init__(self, length):
        self.order = list(range(length))

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        random.shuffle(self.order)
        yield from self.order


def set_epoch(source, epoch):
    if hasattr(sampler := getattr(source, "sampler", None), "set_epoch"):
        sampler.set_epoch(epoch)


def endless(loader):
    for epoch in itertools.count():
        set_epoch(loader, epoch)
        yield from loader


def endless_with_new_loaders(create):
    while True:
        yield from create()


def jittered(batches):
    for batch in batches:
        yield batch | {"x": batch["x"] + torch.rand(()) / 10}


def joined(pair):
    return {key: torch.cat([batch[key] for batch in pair]) for key in pair[0]}


class Repeated:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        while True:
            yield from self.batches


class KeepsIterator(DataLoader):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        vars(self)["batch_sampler"] = Repeated(self.batch_sampler)
        self.running = None

    def __len__(self):
        return len(self.batch_sampler.batches)

    def start(self):
        self.running = super().__iter__()
        return self

    def __iter__(self):
        if self.running is None:
            self.start()
        yield from itertools.islice(self.running, len(self))


class Wrapper:
    def __init__(self, *loaders):
        self.loaders = list(loaders)

    @property
    def sampler(self):
        return self.loaders[0].sampler


class Chained(Wrapper):
    def __iter__(self):
        return itertools.chain(*self.loaders)


class Zipped(Wrapper):
    def __iter__(self):
        return map(joined, zip(*self.loaders, strict=False))


class ZipsEndless(Wrapper):
    def __iter__(self):
        return map(joined, zip(self.loaders[0], endless(self.loaders[1]), strict=False))


class ZipsCycle(Wrapper):
    def __iter__(self):
        return map(joined, zip(self.loaders[0], itertools.cycle(self.loaders[1]), strict=False))


class CountsEpochs(Wrapper):
    def __init__(self, loader):
        super().__init__(loader)
        self.epochs = 0

    def __iter__(self):
        self.epochs += 1
        set_epoch(self, self.epochs)
        return iter(self.loaders[0])


class Prefetches(Wrapper):
    def __len__(self):
        return len(self.loaders[0])

    def __iter__(self):
        held = None
        for batch in jittered(self.loaders[0]):
            if held is not None:
                yield held
            held = batch
        yield held


class IsOwnIterator(Wrapper):
    def __iter__(self):
        self.running = iter(self.loaders[0])
        return self

    def __next__(self):
        return next(self.running)


class RenewsGenerator(IsOwnIterator):
    def __iter__(self):
        self.running = jittered(self.loaders[0])
        return self


class RestartsIterator(Wrapper):
    running = None

    def __iter__(self):
        for _ in range(5):
            batch = None if self.running is None else next(self.running, None)
            if batch is None:
                self.running = iter(self.loaders[0])
                batch = next(self.running)
            yield batch


class Sliced:
    """Divides an endless iterator into epochs."""

    def __init__(self, running):
        self.running = running

    def __len__(self):
        return 5

    def __iter__(self):
        return itertools.islice(self.running, len(self))


FORMS = {
    "plain": lambda create: create(),
    "stream": lambda create: create(is_stream=True),
    "mixes": lambda create: create(samples=DeclaredMixing),
    "chained": lambda create: Chained(create(), create(5)),
    "zipped": lambda create: Zipped(create(), create(7)),
    "zips endless": lambda create: ZipsEndless(create(), create(4)),
    "zips cycle": lambda create: ZipsCycle(create(), create(6, is_noisy=False)),
    "counts epochs": lambda create: CountsEpochs(create()),
    "prefetches": lambda create: Prefetches(create()),
    "is own iterator": lambda create: IsOwnIterator(create()),
    "renews generator": lambda create: RenewsGenerator(create()),
    "restarts iterator": lambda create: RestartsIterator(create()),
    "keeps iterator": lambda create: create(kind=KeepsIterator),
    "prefetches kept iterator": lambda create: Prefetches(create(kind=KeepsIterator)),
    "keeps early iterator": lambda create: create(kind=KeepsIterator, is_noisy=False).start(),
    "sliced": lambda create: Sliced(endless(create())),
    "endless": lambda create: endless(create()),
    "endless stream": lambda create: endless(create(is_stream=True)),
    "endless chain": lambda create: endless(Chained(create(), create(5))),
    "endless prefetcher": lambda create: endless(Prefetches(create())),
    "endless new loaders": endless_with_new_loaders,
    "endless jittered": lambda create: jittered(endless(create())),
    "cycle": lambda create: itertools.cycle(create(is_noisy=False)),
}
WITH_CAVEAT = ("keeps early iterator", "cycle", "zips cycle")
"""ProcGuard may warn about these forms. Without random augmentation, they too must resume exactly."""
CHOICES = {
    "samples": [2, 7, 8, 13],
    "order": ["fixed", "generator", "distributed", "reshuffling", "weighted"],
    "is_noisy": [False],
}
WORKERS = [
    {"num_workers": 1},
    {"num_workers": 2},
    {"num_workers": 1, "persistent_workers": True},
    {"num_workers": 2, "persistent_workers": True, "prefetch_factor": 1},
]


def sampling(order, dataset):
    return {
        "shuffled": {"shuffle": True},
        "fixed": {},
        "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
        "distributed": {"sampler": data.DistributedSampler(dataset, 1, 0)},
        "reshuffling": {"sampler": Reshuffling(len(dataset))},
        "weighted": {"sampler": data.WeightedRandomSampler(range(1, len(dataset) + 1), len(dataset))},
    }[order]


def source_of(example):
    def create(length=None, kind=DataLoader, is_stream=False, is_noisy=True, samples=Samples):
        dataset = samples(length or example.get("samples", 10), is_noisy and example.get("is_noisy", True))
        workers = example.get("workers", {})
        if is_stream:
            return kind(Stream(dataset), 2, **workers)
        return kind(dataset, 2, **sampling(example.get("order", "shuffled"), dataset), **workers)

    return FORMS[example.get("form", "plain")](create)
