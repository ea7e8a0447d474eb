"""Kinds of hand-written epoch loops. Each runs unchanged without a Checkpointer, which is the reference."""

from __future__ import annotations

import itertools
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils import data
from torch.utils.data import DataLoader


class Noisy(data.Dataset):
    def __init__(self, length=10):
        self.length, self.scale = length, 1.0

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return (torch.randn(4) + index / 10 + random.random() + np.random.rand()) * self.scale


class Rows(data.IterableDataset):
    def __iter__(self):
        return (Noisy()[index] for index in range(6))


def shuffled(length=10, **options):
    return DataLoader(Noisy(length), 2, shuffle=True, **options)


class Loop:
    """``reach`` is called wherever a fault may strike, with a name for that place."""

    def __init__(self, reach):
        torch.manual_seed(0)
        np.random.seed(0)
        self.reach, self.saver = reach, SimpleNamespace(first_batch=0, follow=lambda loader: loader)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.003, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1, 0.5)
        self.variables = {"trained": []}
        self.state = {"scheduler": self.scheduler, "variables": self.variables}
        self.loader, self.others, self.validation = shuffled(), [], shuffled(2)
        self.set_up()
        random.seed(0)  # importing a library may draw numbers

    def set_up(self):
        pass

    def begin_epoch(self, epoch):
        pass

    def batches(self):
        return self.loader

    def train(self, epoch):
        for index, batch in enumerate(self.batches(), self.saver.first_batch):
            loss = self.train_batch(epoch, index, batch)
        self.variables["last loss"] = loss.item()

    def train_batch(self, epoch, index, batch):
        loss = self.model(batch).square().mean() * (1 + index)
        self.backward(loss)
        self.update(index)
        self.reach(("batch", len(self.variables["trained"])))
        self.variables["trained"].append((epoch, index))
        return loss

    def backward(self, loss):
        loss.backward()

    def update(self, index):
        self.optimizer.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def validate(self):
        self.model.eval()
        self.variables["score"] = sum(self.model(batch).sum().item() for batch in self.validation)

    def run(self, epochs):
        for epoch in epochs:
            self.model.train()
            self.begin_epoch(epoch)
            self.reach(("top", epoch))
            self.train(epoch)
            self.validate()
            self.scheduler.step()
            self.reach(("bottom", epoch))

    def result(self):
        weights = [each.tolist() for each in self.model.state_dict().values()]
        return weights, self.variables, self.scheduler.get_last_lr(), torch.rand(()).item()


class Workers(Loop):
    def set_up(self):
        self.loader = shuffled(6, num_workers=2)


class PersistentWorkers(Loop):
    def set_up(self):
        self.loader = shuffled(6, num_workers=2, persistent_workers=True)
        self.validation = shuffled(2, num_workers=1, persistent_workers=True)


def with_forked_workers():
    return shuffled(2, num_workers=1, persistent_workers=True, multiprocessing_context="fork")


class DropsValidationWorkers(Loop):
    def validate(self):
        self.validation = with_forked_workers()
        super().validate()
        del self.validation


class RenewsValidationWorkersBeforeTraining(Loop):
    def begin_epoch(self, epoch):
        self.validation = with_forked_workers()
        super().validate()
        self.model.train()

    def validate(self):
        pass


class DropsBaselineWorkers(Loop):
    """The baseline's loader looks like the validation's, which is reused."""

    def set_up(self):
        self.validation = with_forked_workers()

    def begin_epoch(self, epoch):
        if not epoch:
            list(with_forked_workers())
            list(self.validation)


class Weighted(Loop):
    def set_up(self):
        sampler = data.WeightedRandomSampler(range(1, 11), 6, generator=torch.Generator().manual_seed(1))
        self.loader = DataLoader(Noisy(), 2, sampler=sampler)


class EpochHooks(Loop):
    def set_up(self):
        self.loader = DataLoader(Noisy(6), 2, sampler=data.DistributedSampler(Noisy(6), 1, 0))

    def begin_epoch(self, epoch):
        self.loader.sampler.set_epoch(epoch)
        self.loader.dataset.scale *= 0.9
        self.model[0].weight.data.mul_(random.random())
        self.scheduler.step()


class Stream(Loop):
    def set_up(self):
        self.loader = DataLoader(Rows(), 2)


class StreamWithWorkers(Loop):
    def set_up(self):
        self.loader = DataLoader(Rows(), 3, num_workers=2)


class UpdatesRemainder(Loop):
    def update(self, index):
        if index % 2 or index == len(self.loader) - 1:
            super().update(index)


class CarriesRemainder(Loop):
    def update(self, index):
        if index % 2:
            super().update(index)
        if hasattr(self.saver, "end_step"):
            self.saver.end_step()


class DropsRemainder(CarriesRemainder):
    def begin_epoch(self, epoch):
        self.optimizer.zero_grad()


class TwoRhythms(Loop):
    def set_up(self):
        self.optimizer.param_groups[0]["params"] = list(self.model[:3].parameters())
        self.state["head"] = torch.optim.Adam(self.model[3].parameters())

    def update(self, index):
        super().update(index)
        if index % 2:
            self.state["head"].step()
            self.state["head"].zero_grad()


class CounterSteersRate(Loop):
    def set_up(self):
        self.state["epoch"] = self.sums = SimpleNamespace(count=0)

    def begin_epoch(self, epoch):
        self.sums.count = 0

    def update(self, index):
        self.sums.count += 1
        self.optimizer.param_groups[0]["lr"] *= 1 + self.sums.count / 100
        super().update(index)


class SharedGenerator(Loop):
    def set_up(self):
        self.state["generator"] = generator = np.random.default_rng(0)
        self.loader = shuffled(6, collate_fn=lambda rows: torch.stack(rows) * generator.random())

    def train_batch(self, epoch, index, batch):
        return super().train_batch(epoch, index, batch + self.state["generator"].random())


class Peeks(Loop):
    def begin_epoch(self, epoch):
        next(iter(self.loader))

    def update(self, index):
        super().update(index)
        next(iter(self.loader))


class ValidatesOnTrainingLoader(Loop):
    def set_up(self):
        self.validation = self.loader


class InnerBreak(Loop):
    def train(self, epoch):
        for index, batch in enumerate(self.loader, self.saver.first_batch):
            self.train_batch(epoch, index, batch)
            if index == 2:
                break


class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        iterator = iter(self.loader)
        held = next(iterator)
        for batch in iterator:
            yield held
            held = batch
        yield held


class Prefetches(Loop):
    def set_up(self):
        self.loader = Prefetcher(self.loader)


class Shuffler:
    def __init__(self):
        self.rows, self.order, self.random = torch.randn(4, 2, 4), [0, 1, 2, 3], random.Random(1)

    def __iter__(self):
        self.random.shuffle(self.order)
        return (self.rows[index] + torch.rand(()) for index in self.order)


class WithoutDataLoader(Loop):
    def set_up(self):
        self.loader = Shuffler()


class ZipsShorterLoader(Loop):
    def set_up(self):
        self.others = [shuffled(6)]

    def batches(self):
        return map(sum, zip(self.loader, *self.others, strict=False))


class ZipsInAnotherOrder(ZipsShorterLoader):
    def batches(self):
        return map(sum, zip(*self.others, self.loader, strict=False))


def endless(loader):
    while True:
        yield from loader


class CyclesSecondLoader(Loop):
    def set_up(self):
        self.others = [shuffled(6)]
        self.second = endless(self.others[0])

    def update(self, index):
        super().update(index)
        self.model(next(self.second)).square().mean().backward()
        super().update(index)


class RestartsIterator(Loop):
    def set_up(self):
        self.loader = shuffled(4)

    def run(self, epochs):
        self.iterator = iter(self.loader)
        super().run(epochs)

    def train(self, epoch):
        for index in range(self.saver.first_batch, 5):
            try:
                batch = next(self.iterator)
            except StopIteration:
                self.iterator = iter(self.loader)
                batch = next(self.iterator)
            self.train_batch(epoch, index, batch)


class OneLoaderAfterAnother(Loop):
    def set_up(self):
        self.loader = shuffled(4, generator=torch.Generator().manual_seed(1))
        self.others = [shuffled(4, generator=self.loader.generator)]

    def train(self, epoch):
        for loader in (self.loader, *self.others, self.loader):
            for index, batch in enumerate(loader, self.saver.first_batch):
                self.train_batch(epoch, index, batch)


class NewLoaderPerEpoch(Loop):
    def set_up(self):
        self.loader = None

    def batches(self):
        subset = data.Subset(Noisy(), torch.randperm(10)[:6].tolist())
        return self.saver.follow(DataLoader(subset, 2, shuffle=True))


class GrowingBatch(Loop):
    def set_up(self):
        self.loader, self.variables["batch size"] = None, 1

    def batches(self):
        self.variables["batch size"] += 1
        return self.saver.follow(DataLoader(Noisy(12), self.variables["batch size"], shuffle=True))


class AddedGroup(Loop):
    def set_up(self):
        self.optimizer.param_groups[0]["params"] = list(self.model[3].parameters())
        self.model[:3].requires_grad_(False)

    def begin_epoch(self, epoch):
        if epoch == 1:
            self.optimizer.add_param_group({"params": self.model[0].requires_grad_().parameters()})


class Decay:
    def __init__(self, optimizer):
        self.inner, self.calls = optimizer, 0

    def step(self):
        self.calls += 1
        self.inner.param_groups[0]["lr"] = 0.003 / self.calls


class SchedulerWithoutStateDict(Loop):
    def set_up(self):
        self.decay = Decay(self.optimizer)
        self.state["decay"] = vars(self.decay)

    def update(self, index):
        self.decay.step()
        super().update(index)


class LimitedPass(Loop):
    def batches(self):
        return itertools.islice(self.loader, 3 - self.saver.first_batch)


LOOPS = [each for each in list(globals().values()) if isinstance(each, type) and issubclass(each, Loop)]


class Stateful(Loop):
    def set_up(self):
        stateful = pytest.importorskip("torchdata.stateful_dataloader")
        self.loader = stateful.StatefulDataLoader(Noisy(), 2, shuffle=True)


class Accelerate(Loop):
    is_seedable = False

    def set_up(self):
        accelerate = pytest.importorskip("accelerate")
        config = accelerate.DataLoaderConfiguration(use_seedable_sampler=self.is_seedable)
        self.engine = accelerate.Accelerator(
            cpu=True, gradient_accumulation_steps=2, dataloader_config=config
        )
        prepared = self.engine.prepare(self.model, self.optimizer, self.loader, self.scheduler)
        self.model, self.optimizer, self.loader, self.scheduler = prepared
        self.state["scheduler"] = self.scheduler

    def train_batch(self, epoch, index, batch):
        with self.engine.accumulate(self.model):
            return super().train_batch(epoch, index, batch)


class SeedableAccelerate(Accelerate):
    is_seedable = True


class Fabric(Loop):
    def set_up(self):
        fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu")
        self.model, self.optimizer = fabric.setup(self.model, self.optimizer)
        sampler = data.DistributedSampler(Noisy(), 1, 0)
        self.loader = fabric.setup_dataloaders(DataLoader(Noisy(), 2, sampler=sampler))


class ScaledFabric(Loop):
    def set_up(self):
        library = pytest.importorskip("lightning.fabric")
        scaler = torch.amp.GradScaler("cpu", init_scale=3.0, growth_factor=1.1, growth_interval=2)
        self.engine = library.Fabric(
            accelerator="cpu", plugins=library.plugins.MixedPrecision("16-mixed", "cpu", scaler)
        )
        self.model, self.optimizer = self.engine.setup(self.model, self.optimizer)

    def backward(self, loss):
        self.engine.backward(loss)


LIBRARY_LOOPS = [Stateful, Accelerate, SeedableAccelerate, Fabric, ScaledFabric]
