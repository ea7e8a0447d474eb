"""Checks that a loader has the same data as before a restart, by loading one earlier batch again.

Equal indices prove little, because an unseeded split puts other samples behind them. ``first_batch``
therefore takes these steps:

1. In training, it keeps ``index_as_text`` and ``checksums_of`` for the first batch of each epoch.
2. In a resume, ``loader_of_one_batch`` loads those indices again, and ``is_reproduced`` compares.
3. If that batch is from an earlier epoch, the script may have changed its augmentation since. A difference
   then counts only if ``selection_of`` shows that the dataset has other rows too.
"""

from __future__ import annotations

import ast
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch.state.digests import digests
from procguard.adapters.torch.state.graph import FROZEN_ITEMS, ObjectGraph
from procguard.adapters.torch.state.objects import is_array, members_of
from procguard.adapters.torch.state.signatures import is_dense
from procguard.adapters.torch.state.values import SCALARS
from procguard.containment.error_log import skipping_unusual_values

LEAVES_MAX = 1024
CHECKSUMS_MAX = 16
NESTING_MAX = 4
INDICES_MAX = 1 << 16
SELECTED_ROWS = 16


def checksums_of(batch: Any) -> list[int]:
    """Return checksums of the first tensors and arrays in a batch, or of its scalars if it has none.

    Tensors on a device are left out, because reading them would wait for it.
    """
    leaves = list(islice(_leaves(batch), LEAVES_MAX))
    arrays = [leaf for leaf in leaves if type(leaf) not in SCALARS]
    if leaves and not arrays:  # next to tensors, text is often a path, which may differ between nodes
        return [zlib.crc32(ascii(leaves).encode())]
    checksums = []
    for array in arrays[:CHECKSUMS_MAX]:
        if is_array(array) and not array.dtype.hasobject:
            checksums.append(zlib.crc32(array.tobytes()))
        elif isinstance(array, torch.Tensor) and array.is_cpu:
            with torch.no_grad():
                plain = array.as_subclass(torch.Tensor) if array.layout is torch.strided else array
            checksums += map(zlib.crc32, digests([plain] if is_dense(plain) else []))
    return checksums


def _leaves(value: Any, nesting: int = 0) -> Iterator[Any]:
    if type(value) in SCALARS or isinstance(value, torch.Tensor) or is_array(value):
        yield value
    elif nesting < NESTING_MAX:
        if not isinstance(value, (list, tuple)):
            named = value if isinstance(value, Mapping) else members_of(value)
            value = [named[key] for key in sorted(named, key=str)]  # the keys may have come from a set
        for item in value:
            yield from _leaves(item, nesting + 1)


def index_as_text(index: Any) -> str:
    """Return what a sampler has yielded as one string, which a snapshot need not traverse.

    Raises:
        TypeError: the index is too long, or is more than numbers and strings.
    """

    def plain(value: Any) -> Any:
        if isinstance(value, (torch.Tensor, np.ndarray, np.generic)) and getattr(value, "is_cpu", True):
            value = value.tolist()
        if type(value) in SCALARS:
            return value
        if type(value) in (list, tuple) and len(value) <= INDICES_MAX:
            return type(value)(map(plain, value))
        raise TypeError(type(value).__name__)

    return repr(plain(index))


def loader_of_one_batch(loader: DataLoader[Any], index: str, **options: Any) -> DataLoader[Any]:
    """Return a loader of the batch at ``index``, without using the sampler or generator of ``loader``."""
    indices = [ast.literal_eval(index)]
    if loader.batch_sampler is None:
        return DataLoader(loader.dataset, None, sampler=indices, generator=torch.Generator(), **options)
    return DataLoader(loader.dataset, batch_sampler=indices, generator=torch.Generator(), **options)


def is_reproduced(saved: list[int], load: Callable[[int], list[int]], workers: int) -> bool | None:
    """Return whether ``load``, given a number of workers, has the saved checksums. None if unknown."""
    # One worker starts faster, and the batch rarely depends on the number of workers.
    if load(min(workers, 1)) == saved:
        return True
    first = load(workers)
    second = load(workers)
    if not len(saved) == len(first) == len(second):
        return None
    # The data has changed if two reloads agree with each other, but not with the saved value. A tensor that
    # differs between the reloads draws from a source that no snapshot holds, and proves nothing.
    if any(new == again and new != old for old, new, again in zip(saved, first, second, strict=True)):
        return False
    return True if saved in (first, second) else None


def selection_of(graph: ObjectGraph) -> int:
    """Return a checksum of the first rows in a dataset's own tables, such as the indices of a ``Subset``.

    ``graph`` has the objects that a loader holds. Those with ``is_data`` belong to its dataset, not its
    sampler.
    """
    checksums = []
    for node in graph.nodes.values():
        # Released checkpoints have a checksum that leaves out the items of a ``frozendict``.
        if not node.is_data or FROZEN_ITEMS in node.path:
            continue
        for key, value in members_of(node.get()).items():
            is_table = is_array(value) or (type(value) is torch.Tensor and is_dense(value))
            if isinstance(value, (list, tuple)) or (is_table and value.ndim):
                checksums += checksums_of(value[:SELECTED_ROWS])
            elif key == "_fingerprint":  # Hugging Face's datasets keep their tables in Arrow
                checksums += checksums_of(value)
    return zlib.crc32(repr(checksums).encode())


def watch_batch(batch: Any) -> Callable[[], Any]:
    """Return a function that returns None once the batch has been freed, or if that cannot be seen.

    This is not part of the check. ``tracker`` uses it to detect a cache of batches, as in
    ``itertools.cycle``.
    """
    with skipping_unusual_values():
        for leaf in islice(_leaves(batch), LEAVES_MAX):
            if isinstance(leaf, (torch.Tensor, np.ndarray)):
                return weakref.ref(leaf)
    return lambda: None
