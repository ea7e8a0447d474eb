"""Any tensor subclass with the flatten protocol is saved, wherever it is in the state."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from procguard.adapters.torch import Checkpointer
from procguard.errors import UsageError


class Rounding(enum.Enum):
    UP = 1


@dataclass
class Recipe:
    rounding: Rounding
    dtype: torch.dtype


class Packed(torch.Tensor):
    """Supports no ``copy_``, so it can be loaded only through its inner tensor."""

    def __new__(cls, codes, context):
        made = torch.Tensor._make_wrapper_subclass(cls, (2, 2))
        made.codes, made.context = codes, context
        return made

    def __tensor_flatten__(self):
        return ["codes"], self.context

    @staticmethod
    def __tensor_unflatten__(inner, context, shape, stride):
        return Packed(inner["codes"], context)

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        assert operation is torch.ops.aten.detach.default, operation
        return Packed(args[0].codes, args[0].context)


def model_with(weight):
    return nn.ParameterDict({"weight": nn.Parameter(weight, requires_grad=False)})


def save(directory, *arguments):
    with Checkpointer(directory, *arguments) as checkpointer:
        checkpointer.end_step()


def test_a_nested_weight_is_loaded_in_place_and_keeps_its_function(tmp_path):
    save(tmp_path, model_with(Packed(Packed(torch.arange(3), None), [abs])))
    model = model_with(Packed(Packed(codes := torch.zeros(3, dtype=torch.int64), None), [abs]))
    Checkpointer(tmp_path, model).close()
    assert codes.tolist() == [0, 1, 2] and model["weight"].context == [abs]


def test_a_tensor_that_the_restarted_script_lacks_is_rebuilt_with_its_context(tmp_path):
    recipe = Recipe(Rounding.UP, torch.int8)
    values = {"packed": Packed(torch.arange(3), recipe)}
    state = {"own": SimpleNamespace(state_dict=values.copy, load_state_dict=values.update)}
    save(tmp_path, None, None, state)
    values.clear()
    Checkpointer(tmp_path, state=state).close()
    assert values["packed"].codes.tolist() == [0, 1, 2] and values["packed"].context == recipe


@pytest.mark.parametrize("codes", [None, torch.zeros(5)])
def test_another_quantization_is_rejected(tmp_path, codes):
    save(tmp_path, model_with(Packed(torch.zeros(3), None)))
    with pytest.raises(UsageError, match=r"'weight' is a Packed of codes \[3\] in the checkpoint"):
        Checkpointer(tmp_path, model_with(torch.zeros(2, 2) if codes is None else Packed(codes, None)))


def test_optimizer_state_that_could_not_be_rebuilt_is_reported_at_the_first_snapshot(tmp_path, caplog):
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    optimizer.state[model.weight]["moment"] = Packed(torch.zeros(3), [abs])
    save(tmp_path, model, optimizer)
    assert "unprotected since step 0" in caplog.text and "__tensor_flatten__" in caplog.text
