"""Reads how FSDP1 has packed a module's parameters into one flat parameter."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate
from typing import Any, NamedTuple

FSDP1_WRAPPED = "_fsdp_wrapped_module"
"""The attribute in which FSDP1 holds the module that it wraps."""


class PackedParameter(NamedTuple):
    name: str
    """Relative to the wrapped module."""
    start: int
    shape: list[int]
    requires_grad: bool


def packed_parameters(wrapper: Any) -> Iterator[PackedParameter]:
    """Yield the parameters in a wrapper's flat parameter. A tied one appears under each of its names."""
    flat = wrapper._handle.flat_param
    offsets = zip(accumulate(flat._numels_with_padding, initial=0), flat._is_padding_mask, strict=False)
    starts = [start for start, is_padding in offsets if not is_padding]
    # Without ``use_orig_params``, all parameters share the flat parameter's ``requires_grad``.
    originals = flat._params or [flat] * len(starts)
    packed = {
        name: PackedParameter(name, start, list(shape), original.requires_grad)
        for name, start, shape, original in zip(flat._fqns, starts, flat._shapes, originals, strict=True)
    }
    yield from packed.values()
    for tied in flat._shared_param_infos:
        first = packed[f"{tied.prim_module_name}.{tied.prim_param_name}".lstrip(".")]
        yield first._replace(name=f"{tied.module_name}.{tied.param_name}".lstrip("."))


def sharding_group(wrapper: Any) -> Any:
    """Return the process group over which the flat parameter is sharded, or None if it is whole."""
    return wrapper._handle.process_group if wrapper._handle.uses_sharded_strategy else None
