"""A dataset of many parts, or with long lists, resumes exactly although most of it is not read again."""

from __future__ import annotations

import random
from contextlib import nullcontext

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset

from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.one_world.nan.scan import BATCHED_TENSORS_MIN, SMALL_NUMEL, WeightScan
from procguard.adapters.torch.state.data.workers import is_cheap, loader_attributes

PARTS, EPOCHS, CHANGE_AT = 20, 3, 4


class Scale:
    def __init__(self, factor=1.0):
        self.factor, self.shifts, self.sources = factor, [0.0], []

    def __call__(self, value):
        noise = sum(source.random() for source in self.sources)
        return value * self.factor + self.shifts[0] + getattr(self, "late", 0) + noise


class Shift(nn.Module):
    amount = 0

    def forward(self, value):
        return value + self.amount


class Part(Dataset):
    def __init__(self, number):
        self.transforms = [Scale(), Shift()]
        self.paths = [f"{number}{index}" for index in range(300)]
        self.cache = [None] * 300
        self.calls, self.counts = 0, False

    def __len__(self):
        return 2

    def __getitem__(self, index):
        self.calls += self.counts
        value = torch.tensor([float(self.paths[index])]) / 1000 + self.calls
        self.cache[index] = value
        for transform in self.transforms:
            value = transform(value)
        return value


CHANGES = {
    "scalar": lambda part: setattr(part.transforms[0], "factor", 2.0),
    "new attribute": lambda part: setattr(part.transforms[0], "late", 1),
    "list item": lambda part: part.transforms[0].shifts.insert(0, 3.0),
    "module": lambda part: setattr(part.transforms[1], "amount", 1),
    "transform": lambda part: part.transforms.append(Scale(3.0)),
    "generator": lambda part: part.transforms[0].sources.append(random.Random(0)),
    "long list": lambda part: part.paths.reverse(),
    "counter": lambda part: setattr(part, "counts", True),
}


def train(directory, change, stop_at=None):
    """Return each step's batch. A change after some snapshots has to outdate what those have cached."""
    torch.manual_seed(0)
    dataset = ConcatDataset([Part(number) for number in range(PARTS)])
    loader = DataLoader(dataset, 5, shuffle=True)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    saver = directory and Checkpointer(directory, model, optimizer, loader=loader, snapshot_every=1)
    step, batches = saver.step if saver else 0, []
    with pytest.raises(SystemExit) if stop_at else nullcontext(), saver or nullcontext():
        for _ in saver.epochs(EPOCHS) if saver else range(EPOCHS):
            for batch in loader:
                batches.append(batch.tolist())
                optimizer.step()
                step += 1
                if step == CHANGE_AT:
                    for part in dataset.datasets[1::3]:
                        change(part)
                if step == stop_at:
                    saver.request_stop()
    return batches


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_in_one_of_many_parts_survives_two_resumes(tmp_path, change):
    expected = train(None, change)
    assert expected != train(None, lambda part: None)
    assert [batch for stop_at in (5, 11, None) for batch in train(tmp_path, change, stop_at)] == expected


@pytest.mark.parametrize("seed", range(5))
def test_the_copy_for_each_batch_equals_a_full_one_after_any_change(seed):
    def plain(record):
        return {
            path: {key: repr(value) for key, value in members.items()}
            for path, members in record["members"].items()
        }

    source = random.Random(seed)
    dataset = ConcatDataset([Part(number) for number in range(PARTS)])
    attributes = loader_attributes(dataset, None)
    changes = [
        *CHANGES.values(),
        lambda part: vars(part).pop("calls", None),
        lambda part: setattr(part, "__dict__", vars(part) | {"calls": 7}),
        lambda part: part.cache.__setitem__(slice(None), [random.Random(1)]),
        lambda part: part.transforms[1].register_module("missing", None),
        lambda part: attributes.find_changes(),
    ]
    for _ in range(30):
        source.choice(changes)(source.choice(dataset.datasets))
        for selector in is_cheap, lambda *member: (member[0].is_data and member[2]) or is_cheap(*member):
            cheap = attributes.capture_cheap(selector, declared=True)
            assert plain(cheap) == plain(attributes.capture(selector, declared=True))


@pytest.mark.parametrize("spoiled", [0, -1], ids=["small", "large"])
@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e30])
def test_one_non_finite_weight_among_many_is_found(spoiled, value):
    sizes = [2] * 2 * BATCHED_TENSORS_MIN + [SMALL_NUMEL + 1]
    parameters = [nn.Parameter(torch.ones(size)) for size in sizes]
    scan = WeightScan(lambda: parameters)
    assert scan.read_all() == (False, False)
    parameters[spoiled].data[1] = value
    assert scan.read_all() == (value is torch.nan, value != 1e30)
