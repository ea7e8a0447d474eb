"""Atomic checkpoint files, safe against a writer that crashes and against concurrent writers.

Lightning writes a file in ``/tmp`` and then moves it. If the destination is on another file system, such as
shared storage, the move copies over the old checkpoint, which is lost if the writer crashes.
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
"""The checkpoint key of the Manager's state."""


class AtomicCheckpointIO(TorchCheckpointIO):
    """Writes each checkpoint under a temporary name, and renames it when it is complete."""

    def save_checkpoint(self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None) -> None:
        if "://" in str(path):  # remote storage makes the write atomic itself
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
    """Return whether the checkpoint at ``path`` was saved with this Manager state."""
    return exists_uncached(Path(path)) and _read_manager_state(str(path), os.stat(path).st_mtime_ns) == state


@lru_cache(maxsize=16)
def _read_manager_state(path: str, written_at: int) -> Any:
    """Return the Manager state in a checkpoint without reading its weights.

    ``written_at`` is used only in the cache key, so that a rewritten file is read again.
    """
    try:
        return torch.load(path, "cpu", mmap=True, weights_only=False).get(MANAGER_KEY)
    except Exception:  # noqa: BLE001  # an unreadable or just replaced file counts as not written
        return None
