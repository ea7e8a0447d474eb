"""Atomic writes of Lightning checkpoints, safe against crashes and concurrent writers.

By default, Lightning writes a checkpoint to ``/tmp`` and then moves it into place. Across file systems, that
move is a copy, so a crash partway through destroys the previous checkpoint.

With ``is_written``, ``strategy`` finds out whether another replica has already saved the current step.
"""

from __future__ import annotations

import os
import pickle  # noqa: TID251  # only writes
import pickletools
import zipfile
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any
from uuid import uuid4

from lightning.pytorch.plugins import TorchCheckpointIO
from torch.serialization import DEFAULT_PROTOCOL

from procguard.adapters.torch.replicas.trainers.checkpoint_writer import exists_uncached

MANAGER_KEY = "procguard"
"""The checkpoint key under which ProcGuard stores the training progress."""


class AtomicCheckpointIO(TorchCheckpointIO):
    """Writes each checkpoint under a temporary name, and renames it when it is complete."""

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        if "://" in str(path):  # writes to remote storage are already atomic
            return super().save_checkpoint(checkpoint, path, storage_options, *args, **kwargs)
        partial = f"{path}.{uuid4().hex}.partial"
        try:
            result = super().save_checkpoint(checkpoint, partial, storage_options, *args, **kwargs)
            os.replace(partial, path)
        finally:
            with suppress(FileNotFoundError):
                os.remove(partial)
        return result


def is_written(path: Any, state: dict[str, int]) -> bool:
    """Return whether ``path`` holds a checkpoint whose saved training progress equals ``state``.

    The file may be anyone's, and unpickling it could run code. ``weights_only=True`` would reject genuine
    checkpoints that hold custom objects. This function therefore only searches the pickle's opcodes.
    """
    if not exists_uncached(Path(path)) or not os.path.isfile(path):
        return False
    # Drop the opcodes that open and close the outer dict.
    entry = tuple(_tokens(pickle.dumps({MANAGER_KEY: state}, DEFAULT_PROTOCOL)))[1:-2]
    return _contains(str(path), os.stat(path).st_mtime_ns, entry)


@lru_cache(maxsize=16)
def _contains(path: str, mtime_ns: int, entry: tuple[Any, ...]) -> bool:
    """Return whether the pickle in a ``torch.save`` archive contains the tokens in ``entry``.

    ``mtime_ns`` serves only to invalidate the cache when the file is rewritten.
    """
    window: deque[Any] = deque(maxlen=len(entry))
    try:
        with zipfile.ZipFile(path) as archive:
            (member,) = [entry for entry in archive.infolist() if entry.filename.endswith("/data.pkl")]
            if member.compress_type != zipfile.ZIP_STORED:  # it could expand to any size
                return False
            content = archive.read(member)
        for token in _tokens(content):
            window.append(token)
            if token == entry[-1] and tuple(window) == entry:
                return True
    except Exception:  # noqa: BLE001 - an unreadable checkpoint counts as not written
        return False
    return False


def _tokens(pickled: bytes) -> Iterator[Any]:
    """Yield each opcode's argument, or its name if it has none, with references to the memo resolved."""
    memo: dict[Any, Any] = {}
    token = None
    for opcode, argument, _ in pickletools.genops(pickled):
        if opcode.name.endswith("PUT") or opcode.name == "MEMOIZE":
            memo[len(memo) if argument is None else argument] = token
        elif opcode.name.endswith("GET"):
            token = memo[argument]
            yield token
        elif opcode.name not in ("PROTO", "FRAME"):
            token = (opcode.name,) if argument is None else argument
            yield token
