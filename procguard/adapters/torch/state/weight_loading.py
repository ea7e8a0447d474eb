"""Loads a model's own state dict, including what ``load_state_dict`` rejects or would quantize again."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.state.subclasses import is_wrapper, plain_tensors
from procguard.system.logs import once_per_console
from procguard.system.text import join_names

NAMES_MAX = 5

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def load_weights(model: nn.Module, live: dict[str, Any], saved: dict[str, Any]) -> None:
    """Load ``saved``, and then overwrite in place the entries that the model has rejected.

    ``live`` is the model's ``state_dict(keep_vars=True)``, and ``saved`` has the same keys.
    """
    # The model overrides ``load_state_dict`` without ``strict``, so a partial load is impossible.
    if not _accepts_strict(model):
        model.load_state_dict(saved)
        return
    own = {id(tensor) for tensor in (*model.parameters(), *model.buffers())}
    for key, value in live.items():
        # A *wrapper* is a tensor subclass, such as a quantized weight of torchao. Its inner tensors are
        # copied directly, because its own ``copy_`` may quantize them again.
        if is_wrapper(value) and id(value) in own:
            _overwrite(value, saved.pop(key))
    # The keys are the model's own, so a strict load could only find fault with the model.
    result = model.load_state_dict(saved, strict=False)
    # A layer can save entries that it does not load, such as the scales of a 4-bit weight.
    rejected = [key for key in getattr(result, "unexpected_keys", ()) if key in saved]
    if not (differing := _differing(rejected, live, saved)):
        return
    _load_quantization_states(model, differing, saved)
    for key in differing:
        if _has_same_form(live[key], saved[key]):
            _overwrite(live[key], saved[key])
    if lost := _differing(differing, model.state_dict(keep_vars=True), saved):
        _log.warning(
            "The model saves %s, but does not load it, so it cannot be restored. If training depends on it, "
            "implement set_extra_state or _load_from_state_dict",
            join_names(lost, NAMES_MAX),
        )


@contextmanager
def loadable_int8_layers(model: nn.Module) -> Iterator[None]:
    """Let the LLM.int8 layers of bitsandbytes load a state dict after they have run.

    Their first forward pass moves the scales from the weight to the layer, where a load does not look.
    """
    layers: list[Any] = [module for module in model.modules() if hasattr(type(module), "init_8bit_state")]
    moved = [layer for layer in layers if getattr(layer.weight, "SCB", None) is None]
    for layer in moved:
        layer.weight.SCB = layer.state.SCB
    try:
        yield
    finally:
        for layer in moved:
            layer.weight.SCB = None


def _accepts_strict(model: nn.Module) -> bool:
    try:
        inspect.signature(model.load_state_dict).bind({}, strict=False)
    except TypeError:
        return False
    return True


def _load_quantization_states(model: nn.Module, keys: list[str], saved: dict[str, Any]) -> None:
    """Load the quantization state of the weights to which ``keys`` belong.

    A 4-bit weight of bitsandbytes saves some of its scales as text, which only its own class can parse.
    """
    for name, weight in model.state_dict(keep_vars=True).items():
        state = getattr(weight, "quant_state", None)
        prefix = f"{name}."
        if state is not None and hasattr(state, "from_dict") and any(key.startswith(prefix) for key in keys):
            entries = {key: value for key, value in saved.items() if key.startswith(prefix)}
            vars(state).update(vars(state.from_dict(entries, device=weight.device)))  # the layer shares it


def _overwrite(live: torch.Tensor, saved: torch.Tensor) -> None:
    for target, source in zip(plain_tensors(live), plain_tensors(saved), strict=True):
        target.detach().copy_(source.detach())


def _differing(keys: list[str], live: dict[str, Any], saved: dict[str, Any]) -> list[str]:
    return [key for key in keys if not _is_equal(live.get(key), saved[key])]


def _has_same_form(live: Any, saved: Any) -> bool:
    are_tensors = isinstance(live, torch.Tensor) and isinstance(saved, torch.Tensor)
    return are_tensors and (live.shape, live.dtype) == (saved.shape, saved.dtype)


def _is_equal(live: Any, saved: Any) -> bool:
    if not isinstance(saved, torch.Tensor):
        return repr(live) == repr(saved)
    return _has_same_form(live, saved) and torch.equal(live, saved.to(live.device))
