"""Attributes that change during training return in a new object, and the others are left alone."""

from __future__ import annotations

import copy
import enum
import random
from collections import defaultdict, deque

import pytest

pytest.importorskip("torch")

import numpy as np
import torch

from procguard.adapters.torch.state import signatures
from procguard.adapters.torch.state.attributes import Attributes


class Phase(enum.Enum):
    WARM_UP, TRAINING = 1, 2


class Meter:
    total = 0.0


class Callback:
    def __init__(self, rate=0.1):
        self.rate, self.phase, self.is_ready, self.helper = rate, Phase.WARM_UP, False, None
        self.meters, self.history, self.window = [Meter()], defaultdict(list), deque(maxlen=2)
        self.teacher, self.bank = torch.nn.Linear(2, 2), torch.zeros(1000)
        self.order, self.generators = list(range(1000)), (random.Random(), np.random.default_rng())


def restarted(change, **arguments):
    """Return the changed callback, a restored one, and the names that were not restored."""
    before, after = Callback(), Callback(**arguments)
    saving, loading = (Attributes(lambda each=each: {"callback": each}) for each in (before, after))
    change(before)
    return before, after, loading.load(copy.deepcopy(saving.save()))


def test_changed_values_return_and_an_edited_setting_stays():
    def train(callback):
        callback.phase, callback.meters[0].total, callback.new = Phase.TRAINING, 3.0, {(1, 2): np.float32(4)}
        callback.history["loss"].append(torch.ones(1))
        callback.window.extend("abc")
        callback.teacher.weight.data.add_(1)
        callback.bank.data.add_(2)
        random.shuffle(callback.order)

    before, after, lost = restarted(train, rate=0.5)
    assert not lost and (after.rate, after.phase, after.meters[0].total) == (0.5, Phase.TRAINING, 3.0)
    for name in ("new", "history", "window", "order"):
        assert getattr(after, name) == getattr(before, name)
    assert after.history["other"] == [] and after.window.maxlen == 2
    assert torch.equal(after.teacher.weight, before.teacher.weight) and torch.equal(after.bank, before.bank)
    assert [each.random() for each in after.generators] == [each.random() for each in before.generators]


def test_an_object_from_during_training_is_named_and_can_be_created_again():
    def train(callback):
        callback.helper, callback.is_ready, callback.batches = torch.nn.Linear(1, 1), True, iter(())

    _, after, lost = restarted(train)
    assert lost == ["callback.batches", "callback.helper", "callback.is_ready"] and not after.is_ready


def test_a_load_undoes_a_hook_that_changed_an_unsaved_scalar():
    callback = Callback()
    attributes = Attributes(lambda: {"callback": callback})
    state = attributes.save()
    callback.is_ready = True
    attributes.load(state)
    assert not callback.is_ready


def test_a_long_list_of_small_tensors_is_saved_only_once_it_has_changed():
    owner = torch.nn.Module()
    owner.rows = [{"x": row} for row in torch.zeros(300, 2)]
    attributes = Attributes(lambda: {"owner": owner}, saved=[owner])
    assert attributes.save()["members"] == {}
    owner.rows[150]["x"].data.add_(1)
    assert list(attributes.save()["members"]["owner"]) == ["rows"]


def test_a_list_that_serves_as_a_dataset_is_not_read_in_each_snapshot(monkeypatch):
    rows, read = [{"x": torch.full([3], number)} for number in range(2000)], []
    attributes = Attributes(lambda: {"dataset": rows}, data=["dataset"], is_loader=True)
    original = signatures.tensor_signature
    monkeypatch.setattr(signatures, "tensor_signature", lambda each: read.append(each) or original(each))
    assert not attributes.save()["members"] and len(read) <= signatures.SAMPLED_ITEMS
    assert not attributes.capture(lambda *_: True, declared=True)["members"]
    rows[-2:] = rows[-1], rows[-2]
    assert attributes.save()["members"]


def test_an_object_keeps_the_clock_reading_from_which_it_computes_its_state():
    class Stopwatch:
        def __init__(self):
            self.began = now
            self.earlier = self.laps = 0

        def state_dict(self):
            return {"seconds": self.earlier + now - self.began}

        def load_state_dict(self, state):
            self.earlier = state["seconds"]

    now = 100.0
    first = Stopwatch()
    attributes = Attributes(lambda: {"watch": first})
    first.began = 101.0
    first.laps = 3
    now = 110.0
    record = attributes.save()
    now = 5.0
    second = Stopwatch()
    assert Attributes(lambda: {"watch": second}).load(record) == []
    assert second.state_dict() == {"seconds": 9.0}
    assert second.laps == 3
