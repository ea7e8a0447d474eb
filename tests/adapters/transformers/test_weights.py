"""Healing (loading a peer replica's weights) for a model with frozen bitsandbytes-style quantized layers."""

from __future__ import annotations

import importlib.util
from typing import Any

import pytest

from procguard.errors import UsageError

# Avoids importing them, which takes seconds
if None in map(importlib.util.find_spec, ("transformers", "accelerate")):
    pytest.skip("Transformers is not installed: pip install '.[transformers]'", allow_module_level=True)

import torch

from procguard.adapters.transformers.weights import Weights

pytestmark = pytest.mark.integration


class Quantized(torch.nn.Linear):  # type: ignore[misc]
    """A layer that, like the 4-bit and 8-bit layers of bitsandbytes, saves extra keys it cannot load."""

    def __init__(self, bits: int) -> None:
        super().__init__(1, 1)
        self.weight = torch.nn.Parameter(torch.randint(256, (1,), dtype=torch.uint8), requires_grad=False)
        self.extra_keys = {4: ["weight.absmax", "weight.quant_state.bitsandbytes__nf4"], 8: ["SCB"]}[bits]
        setattr(self.weight, {4: "quant_state", 8: "SCB"}[bits], None)

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination.update({prefix + name: torch.ones(1) for name in self.extra_keys})


def model(bits: int) -> Any:
    trained = torch.nn.Linear(1, 1)
    return torch.nn.ModuleDict({"base": Quantized(bits), "norm": torch.nn.BatchNorm1d(1), "adapter": trained})


@pytest.mark.parametrize("bits", [4, 8])
def test_healing_copies_trainable_parameters_and_buffers_but_not_quantized_weights(bits: int) -> None:
    ahead, behind = model(bits), model(bits)
    ahead["norm"].running_mean += 1
    before = behind["base"].weight.clone()
    state = Weights(ahead).state_dict()
    Weights(behind).load_state_dict(state)
    for name, part in behind.state_dict().items():
        if name in state:
            assert torch.equal(part, state[name])
    assert {"base.bias", "norm.running_mean", "adapter.weight", "adapter.bias"} <= state.keys()
    assert torch.equal(behind["base"].weight, before)


def test_a_state_dict_with_missing_or_extra_keys_is_rejected() -> None:
    state = Weights(model(4)).state_dict()
    with pytest.raises(UsageError, match=r"2 keys.*adapter\.bias, more"):
        Weights(model(4)).load_state_dict(
            {name: part for name, part in state.items() if name != "adapter.bias"} | {"more": torch.ones(1)}
        )
