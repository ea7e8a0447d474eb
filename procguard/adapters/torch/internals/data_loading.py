"""Small uses of the private API of datasets and loaders. ``loaders`` has the iterator subclasses."""

from __future__ import annotations

import weakref
from typing import Any

from torch.utils.data import _utils

pin_memory = _utils.pin_memory.pin_memory


def is_split_by_node(dataset: Any) -> bool:
    """Return whether ``dataset`` comes from ``datasets.distributed.split_dataset_by_node``."""
    return bool(getattr(dataset, "_distributed", None))


def keep_worker_queues_open(iterator: Any) -> None:
    """Let a ``DataLoader`` iterator that is in a reference cycle stop its workers when it is collected.

    The garbage collector would close the queues first, and then block for five seconds per worker.
    """
    # The finalizer does nothing. It only keeps the queues reachable until the iterator is collected.
    weakref.finalize(iterator, id, getattr(iterator, "_index_queues", None)).atexit = False
