"""Resumes Accelerate's ``DataLoaderDispatcher``, with which the Trainer reads an ``IterableDataset``.

After a restart, a *replay* repeats the training loop's fetches. Other loaders answer those with
*placeholders*, which are dummies for the batches that were already trained.

Rank 0 loads the batches of all ranks and broadcasts them, so it cannot pass on placeholders. It keeps
nothing of earlier batches except the first, with which it pads the last. A replay therefore fetches the first
batch and the latest ones. Each fetch is a collective, so all ranks must reach the same decisions here.

``DataPosition`` uses ``loads_per_batch`` to convert its count of fetches into a position in rank 0's stream.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from procguard.adapters.torch.internals.loaders import is_seekable


def dispatcher_in(loaders: Sequence[Any]) -> Any:
    """Return the only loader if it is a dispatcher, and otherwise None."""
    kind = getattr(sys.modules.get("accelerate.data_loader"), "DataLoaderDispatcher", None)
    return loaders[0] if len(loaders) == 1 and type(loaders[0]) is kind else None


def loads_per_batch(loaders: Sequence[Any]) -> int:
    """Return how many batches rank 0 loads for each fetch, or 0 if a replay cannot omit fetches."""
    loader = dispatcher_in(loaders)
    if loader is None or loader.skip_batches or not is_seekable(loader):
        return 0
    # Here the ranks share one loaded batch. Otherwise, rank 0 loads a batch for each rank.
    if loader.split_batches or getattr(loader, "submesh_tp", None):
        return 1
    return int(loader.state.num_processes)


def agreed(loaders: Sequence[Any], decision: bool) -> bool:
    """Return the decision of the rank that loads this rank's batches."""
    if dispatcher_in(loaders) is None:
        return decision
    return bool(sys.modules["accelerate.utils"].broadcast_object_list([decision])[0])
