"""The shortcuts for many modules and long logs see every change, also after many snapshots without one."""

from __future__ import annotations

import copy
import enum
import math
import random
from collections import OrderedDict

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from torch import nn
from torch.nn.utils import prune

from procguard.adapters.torch.model.optimizer_state import OptimizerList
from procguard.adapters.torch.state.attributes import Attributes
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.object_values import decoded, encoded


class Layer(nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.register_buffer("mean", torch.zeros(2))
        self.register_buffer("later", None)
        self.merged, self.scaling, self.nested, self.count = [], {"default": 0.0}, ([{1}],), 1


class WithExtraState(Layer):
    def get_extra_state(self):
        return self.count


def watched():
    model = nn.Sequential(Layer(), Layer())
    return model, Attributes(lambda: {"model": model}, saved=model.modules())


ATTRIBUTE_CHANGES = {
    "new": lambda layer: setattr(layer, "new", 3),
    "deleted": lambda layer: delattr(layer, "count"),
    "renamed": lambda layer: setattr(layer, "total", vars(layer).pop("count")),
    "equal value of another type": lambda layer: setattr(layer, "count", True),
    "merged adapter": lambda layer: layer.merged.append("default"),
    "negative zero": lambda layer: layer.scaling.update(default=-0.0),
    "nested": lambda layer: layer.nested[0][0].add(2),
    "mode": lambda layer: layer.eval(),
    "new __dict__": lambda layer: setattr(layer, "__dict__", vars(layer) | {"count": 5}),
}


@pytest.mark.parametrize("change", ATTRIBUTE_CHANGES)
def test_a_late_change_of_an_attribute_is_restored(change):
    (model, saving), (restarted, loading) = watched(), watched()
    assert [saving.save()["members"] for _ in range(3)] == [{}] * 3
    assert not saving._settled.unsettled()
    ATTRIBUTE_CHANGES[change](model[1])
    assert not loading.load(copy.deepcopy(saving.save()))
    expected, found = (
        {key: repr(value) for key, value in vars(each[1]).items() if not key.startswith("_")}
        for each in (model, restarted)
    )
    assert found == expected


def test_a_generator_that_one_of_its_holders_has_replaced_is_separate_after_a_resume():
    def build():
        model = Layer()
        model.first = model.second = random.Random(0)
        return model, Attributes(lambda: {"model": model}, saved=[model])

    (model, saving), (restarted, loading) = build(), build()
    model.first.random()
    model.second = random.Random(5)
    assert not loading.load(copy.deepcopy(saving.save()))
    for name in ("first", "second"):
        assert getattr(restarted, name).random() == getattr(model, name).random()


class Settings:
    def __init__(self, content):
        self.content = content


class Weighted(torch.utils.data.Dataset):
    def __init__(self, size):
        self.settings, self.reader = Settings(1), None
        self.weights, self.cache = [1.0] * size, [None] * size


def resumed_dataset(change, size=300):
    """Return the restarted dataset, and the paths of which the job warns."""
    datasets = Weighted(size), Weighted(size)
    saving, loading = (
        Attributes(lambda each=each: {"dataset": each}, data=["dataset"], is_loader=True) for each in datasets
    )
    change(datasets[0])
    record = copy.deepcopy(saving.save())
    loading.load(record)
    return datasets[1], saving.unsaved_data(record)


@pytest.mark.parametrize("number", [np.float32(5), np.float64(5), torch.tensor(5.0)], ids=repr)
def test_a_datasets_long_list_of_numbers_can_get_an_array_scalar_but_its_cache_is_left(number):
    def change(dataset):
        dataset.weights[107] = dataset.cache[107] = number

    restarted, unsaved = resumed_dataset(change)
    assert (repr(restarted.weights[107]), restarted.cache[107], unsaved) == (repr(number), None, [])
    assert resumed_dataset(change, size=10_001)[1] == ["dataset.weights"]


def test_a_datasets_replaced_object_is_restored_unless_it_is_a_reader_or_holds_samples():
    def replace(content):
        return lambda dataset: vars(dataset).update(settings=Settings(content), reader=Settings(2))

    restarted, _ = resumed_dataset(replace(2))
    assert (restarted.settings.content, restarted.reader) == (2, None)
    for content in (iter([]), [[]] * 300):
        assert resumed_dataset(replace(content))[0].settings.content == 1


def test_a_write_through_data_to_a_tensor_inside_an_attribute_is_saved():
    model = Layer()
    model.banks = [torch.zeros(1000)]
    attributes = Attributes(lambda: {"model": model}, saved=[model])
    assert [attributes.save()["members"] for _ in range(3)] == [{}] * 3
    model.banks[0].data[7] = 1
    assert attributes.save()["members"]["model"]["banks"][0][7] == 1


STRUCTURE_CHANGES = {
    "new parameter": lambda layer: setattr(layer, "gate", nn.Parameter(torch.ones(1))),
    "replaced parameter": lambda layer: setattr(layer, "bias", nn.Parameter(torch.ones(2))),
    "replaced buffer": lambda layer: setattr(layer, "mean", torch.ones(3)),
    "filled buffer": lambda layer: setattr(layer, "later", torch.ones(1)),
    "emptied buffer": lambda layer: setattr(layer, "mean", None),
    "new buffer": lambda layer: layer.register_buffer("new", torch.ones(1)),
    "no longer persistent": lambda layer: layer.register_buffer("mean", layer.mean, persistent=False),
    "new child": lambda layer: layer.add_module("child", Layer()),
    "pruned": lambda layer: prune.identity(layer, "weight"),
    "hook": lambda layer: layer.register_state_dict_post_hook(
        lambda _, state, *__: state.update(n=layer.count)
    ),
    "new class": lambda layer: setattr(layer, "__class__", WithExtraState),
    "patched method": lambda layer: setattr(layer, "state_dict", lambda **_: None),
    "replaced registry": lambda layer: setattr(layer, "_parameters", {}),
}


@pytest.mark.parametrize("change", STRUCTURE_CHANGES)
def test_the_saved_weights_are_those_of_state_dict_after_a_late_change(change):
    model = nn.Sequential(Layer(), Layer())
    state = ModelState(model, OptimizerList([]), (0,))
    for step in range(5):
        model[1].count = step
        if step == 2:
            assert state._tree.known_state_dict()
            STRUCTURE_CHANGES[change](model[1])
        found, expected = state.read()["model"], model.state_dict(keep_vars=True)
        assert list(found) == list(expected) and all(found[key] is expected[key] for key in expected)
        assert list(map(id, state.parameters_in(model))) == list(map(id, model.parameters()))


def test_the_scales_of_a_frozen_quantized_weight_count_as_frozen():
    model = Layer()
    model.weight.requires_grad_(False)
    state = ModelState(model, OptimizerList([]), (0,))
    state.read()
    names = "weight", "weight.absmax", "bias", "bias.absmax", "mean"
    assert [name for name in names if state.is_frozen_at(("model", name))] == ["weight", "weight.absmax"]


class Level(enum.IntEnum):
    LOW = 1


def test_a_long_log_is_packed_and_keeps_the_exact_type_of_every_value():
    plain = [{"loss": each} for each in (math.nan, -math.inf, -0.0, 1.0, 1, True, None, b"x", "é")]
    unusual = [{"loss": each} for each in (np.float64(1), torch.ones(1), (1,), Level.LOW, 1 << 70, "\ud800")]
    unusual += [{1: 2}, {Level.LOW: 2}, OrderedDict(loss=1), "text"]
    log = [*plain * 60, *unusual, *plain]
    saved = encoded(log)
    assert len(saved["others"]) == len(unusual)
    assert repr(decoded(saved)) == repr(log)
