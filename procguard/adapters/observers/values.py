"""Encodes the value of an attribute for a snapshot, and notices cheaply whether it has changed.

An encoded value is a scalar, or a tuple that begins with a tag. Classes come from the live value: a saved
name is never imported or called.
"""

from __future__ import annotations

import copy
import enum
import math
import random
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from itertools import chain, islice
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.model_state import fingerprint
from procguard.client.healing.shards import is_dtensor, local

SCALARS = (type(None), bool, int, float, str, bytes)
GENERATORS = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)
CONTAINERS = (dict, list, tuple, set, frozenset, deque)
WHOLE_VALUES = (*GENERATORS, enum.Enum, PurePath, torch.Tensor, np.ndarray)
"""Objects that are saved as one value, although they may have attributes."""
SAMPLED_ITEMS = 256
"""A larger container, array or tensor counts as changed only if a sample of it has changed."""
DEPTH_MAX = 12
_KINDS: dict[str, Any] = {
    kind.__name__: kind for kind in (defaultdict, Counter, OrderedDict, *CONTAINERS, int, float, str)
}


class NotPlain(Exception):
    """The value is, or contains, an object that cannot be encoded."""


def signature(value: Any, depth: int = 0, *, is_one_of_many: bool = False, is_data: bool = False) -> Any:
    """Return something that compares equal for as long as ``value`` is unchanged. Raises ``NotPlain``.

    With ``is_data``, the tensors of a large container are not read, which misses changes through ``.data``.
    """
    if type(value) in SCALARS or isinstance(value, (enum.Enum, PurePath, torch.dtype)):
        return type(value), math.nan if type(value) is float and math.isnan(value) else value
    if isinstance(value, GENERATORS):
        return object()  # an unseeded generator starts in another state after a restart
    if isinstance(value, torch.Tensor):
        _require_dense(value)
        if depth and isinstance(value, torch.nn.Parameter):  # it may be the model's, so look at it separately
            raise NotPlain
        if value.is_inference() or (value.numel() <= SAMPLED_ITEMS and not is_one_of_many):
            return object()  # saving it costs less than comparing it
        content = None if is_data and is_one_of_many else fingerprint([local(value)])
        return id(value), internals.version_of(value), content
    if _is_numeric_array(value):
        flat = np.asarray(value).flat
        return value.shape, zlib.crc32(flat[:: len(flat) // SAMPLED_ITEMS + 1].tobytes())
    if not isinstance(value, CONTAINERS) or depth > DEPTH_MAX:
        raise NotPlain
    is_one_of_many |= len(value) > SAMPLED_ITEMS
    return len(value), [
        signature(each, depth + 1, is_one_of_many=is_one_of_many, is_data=is_data) for each in _sample(value)
    ]


def _sample(container: Any) -> Iterable[Any]:
    items = container.items() if isinstance(container, dict) else container
    if len(container) <= SAMPLED_ITEMS or isinstance(container, (set, frozenset)):
        return islice(items, SAMPLED_ITEMS)
    return chain(islice(items, SAMPLED_ITEMS // 2), islice(reversed(items), SAMPLED_ITEMS // 2))


def encode(value: Any, *, copies: bool = False, depth: int = 0) -> Any:
    """Raises ``NotPlain``. Without ``copies``, the result shares the memory of tensors and arrays."""
    if type(value) in SCALARS:
        return value
    if isinstance(value, enum.Enum):
        return "enum", value.name
    if isinstance(value, PurePath):
        return "path", str(value)
    if isinstance(value, torch.dtype):
        return "dtype", str(value).removeprefix("torch.")
    if isinstance(value, GENERATORS):
        return _encode_generator(value)
    if isinstance(value, torch.Tensor):
        _require_dense(value)
        return "tensor", value.detach().clone() if copies else value.detach(), value.device.type
    if _is_numeric_array(value):
        return "array", copy.copy(value) if copies and value.shape else np.asarray(value)[()]
    if not isinstance(value, CONTAINERS) or depth > DEPTH_MAX:
        raise NotPlain
    if type(value) is list and len(value) > SAMPLED_ITEMS and {*map(type, value)} in ({int}, {float}):
        numbers = np.array(value)
        if type(numbers[0].item() if numbers.dtype.kind != "O" else None) is type(value[0]):
            return "numbers", numbers
    kind = next(name for name, each in _KINDS.items() if isinstance(value, each))
    items = chain.from_iterable(value.items()) if isinstance(value, dict) else value
    factory = getattr(getattr(value, "default_factory", None), "__name__", None)
    detail = value.maxlen if isinstance(value, deque) else factory
    return kind, [encode(each, copies=copies, depth=depth + 1) for each in items], detail


def decode(saved: Any, live: Any) -> Any:
    """Return the value. If possible, ``live`` is changed in place, because other objects may refer to it."""
    if type(saved) is not tuple:
        return saved
    tag, content, *details = saved
    if tag == "enum":
        if not isinstance(live, enum.Enum):
            raise NotPlain
        return type(live)[content]
    if tag == "path":
        return Path(content)
    if tag == "dtype":
        return vars(torch)[content]
    if tag == "generator":
        return _decode_generator(content, details[0], live)
    if tag == "tensor":
        return _decode_tensor(content, details[0], live)
    if tag == "array":
        return copy.copy(content)
    if tag == "numbers":
        return _filled(list, content.tolist(), None, live)
    kind = _KINDS[tag]
    if issubclass(kind, dict):
        keys = [decode(each, None) for each in content[::2]]
        items = {
            key: decode(each, _item_of(live, key)) for key, each in zip(keys, content[1::2], strict=True)
        }
        return _filled(kind, items, details[0], live)
    twins = (
        list(live) if isinstance(live, (list, tuple)) and len(live) == len(content) else [None] * len(content)
    )
    return _filled(kind, list(map(decode, content, twins)), details[0], live)


def _item_of(mapping: Any, key: Any) -> Any:
    if isinstance(mapping, defaultdict) and key not in mapping and mapping.default_factory:
        return mapping.default_factory()
    return mapping.get(key) if isinstance(mapping, dict) else None


def _filled(kind: Any, items: Any, detail: Any, live: Any) -> Any:
    if kind in (tuple, frozenset):
        is_named = hasattr(live, "_make") and len(live) == len(items)
        return (
            live._make(items) if is_named else torch.Size(items) if type(live) is torch.Size else kind(items)
        )
    if not isinstance(live, kind):
        live = (
            deque(maxlen=detail) if kind is deque else defaultdict(_KINDS.get(detail)) if detail else kind()
        )
    live.clear()
    (live.extend if isinstance(live, (list, deque)) else live.update)(items)
    return live


def _decode_tensor(saved: torch.Tensor, device: str, live: Any) -> torch.Tensor:
    fits = isinstance(live, torch.Tensor) and (live.shape, live.dtype) == (saved.shape, saved.dtype)
    if isinstance(live, torch.nn.Parameter) and fits:
        with torch.no_grad():
            return live.copy_(saved)
    # A small tensor is replaced instead, because it may be a shared constant such as an initial best score.
    if fits and live.numel() > SAMPLED_ITEMS and live.is_contiguous() and not live.is_inference():
        live.detach().copy_(saved)
        return live
    return saved.to(device, copy=True)


def _encode_generator(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return "generator", f"torch {generator.device.type}", generator.get_state()
    if isinstance(generator, random.SystemRandom):
        raise NotPlain
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return "generator", "python", [version, np.array(words, dtype=np.int64), gauss]
    if isinstance(generator, np.random.RandomState):
        return "generator", "numpy legacy", generator.get_state(legacy=False)
    return "generator", "numpy", generator.bit_generator.state


def _decode_generator(kind: str, state: Any, live: Any) -> Any:
    if kind.startswith("torch"):
        live = live if isinstance(live, torch.Generator) else torch.Generator(kind.split()[1])
        live.set_state(state)
    elif kind == "python":
        live = live if isinstance(live, random.Random) else random.Random()
        live.setstate((state[0], tuple(state[1].tolist()), state[2]))
    elif kind == "numpy legacy":
        live = live if isinstance(live, np.random.RandomState) else np.random.RandomState()
        live.set_state(state)
    else:
        live = live if isinstance(live, np.random.Generator) else np.random.default_rng()
        live.bit_generator.state = state
    return live


def _is_numeric_array(value: Any) -> bool:
    return isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biufc"


def _require_dense(tensor: torch.Tensor) -> None:
    data = local(tensor) if is_dtensor(tensor) else tensor
    is_special = data.layout is not torch.strided or data.is_quantized or data.is_meta or data.is_nested
    if is_special or hasattr(tensor, "ds_tensor") or type(data) not in (torch.Tensor, torch.nn.Parameter):
        raise NotPlain
    if data.numel() and not data.untyped_storage().nbytes():  # FSDP frees the memory of gathered weights
        raise NotPlain
