"""Atomic writes of Lightning checkpoints, safe against crashes and concurrent writers.

By default, Lightning writes a checkpoint to ``/tmp`` and then moves it into place. Across file systems, that
move is a copy, so a crash partway through destroys the previous checkpoint.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch
from lightning.pytorch.plugins import TorchCheckpointIO

from procguard.adapters.torch.trainer_manager import exists_uncached

MANAGER_KEY = "procguard"
"""The checkpoint key under which ProcGuard stores the training progress."""


class AtomicCheckpointIO(TorchCheckpointIO):
    """Writes each checkpoint under a temporary name, and renames it when it is complete."""

    def save_checkpoint(self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None) -> None:
        if "://" in str(path):  # writes to remote storage are already atomic
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        partial = f"{path}.{uuid4().hex}.partial"
        try:
            super().save_checkpoint(checkpoint, partial, storage_options)
            os.replace(partial, path)
        finally:
            with suppress(FileNotFoundError):
                os.remove(partial)


def is_written(path: Any, state: dict[str, int]) -> bool:
    """Return whether ``path`` holds a checkpoint whose saved training progress equals ``state``."""
    return exists_uncached(Path(path)) and _read_manager_state(str(path), os.stat(path).st_mtime_ns) == state


@lru_cache(maxsize=16)
def _read_manager_state(path: str, mtime_ns: int) -> Any:
    """Return a checkpoint's ``MANAGER_KEY`` entry without reading the weights.

    ``mtime_ns`` serves only to invalidate the cache when the file is rewritten.
    """
    try:
        return torch.load(path, "cpu", mmap=True, weights_only=False).get(MANAGER_KEY)
    except Exception:  # noqa: BLE001 - an unreadable checkpoint counts as not written
        return None
