"""Keeps the best model that a Transformers training has returned, for the restarts after its end.

The Trainer loads that model by its path, which a later training in the same ``output_dir`` may overwrite.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from procguard.adapters.patching import replaced
from procguard.client.progress import pause_progress
from procguard.errors import CheckpointError
from procguard.snapshots.storage.bucket import BucketStorage
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.decoding import resolved

DIRECTORY = ".procguard-best-model"
INDEX = f"{DIRECTORY}.json"
NOT_WEIGHTS = ("optimizer", "scheduler", "scaler", "rng_state", "trainer_state", "training_args")
CHUNK_BYTES = 8 << 20

_log = logging.getLogger(__name__)


class _Index(msgspec.Struct):
    """Written last, so it proves that the copy is complete."""

    final_step: int
    files: list[str]


def load_best_model(
    original: Callable[[], Any], trainer: Any, directory: Location, *, was_complete: bool
) -> Any:
    """Wrap ``Trainer._load_best_model``. ``was_complete`` means that this process has not trained."""
    state = trainer.state
    with pause_progress("checkpoint"):
        index = _read_index(directory) if was_complete else None
        if index is not None and index.final_step == state.global_step:
            with (
                _local_copy(directory, index) as path,
                replaced(vars(state), {"best_model_checkpoint": str(path)}),
            ):
                return original()
        result = original()
        if trainer.is_world_process_zero():
            try:
                _store(Path(state.best_model_checkpoint), directory, state.global_step)
            except OSError as error:
                _log.warning(
                    "A restart depends on %s, which could not be copied: %s",
                    state.best_model_checkpoint,
                    error,
                )
        return result


def _read_index(directory: Location) -> _Index | None:
    try:
        return msgspec.json.decode(storage_at(directory).read(INDEX, CHUNK_BYTES), type=resolved(_Index))
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def _store(checkpoint: Path, directory: Location, final_step: int) -> None:
    names = [str(path.relative_to(checkpoint)) for path in sorted(checkpoint.rglob("*")) if path.is_file()]
    names = [name for name in names if not name.startswith(NOT_WEIGHTS)]
    storage = storage_at(directory)
    storage.delete(INDEX)
    for name in names:
        source = checkpoint / name
        with source.open("rb") as file, _new_file(directory, name, source.stat().st_size) as target:
            shutil.copyfileobj(file, target, CHUNK_BYTES)
    if names:
        storage.put(INDEX, msgspec.json.encode(_Index(final_step, names)))


def _new_file(directory: Location, name: str, size: int) -> Any:
    if isinstance(storage := storage_at(directory), BucketStorage):
        return storage.upload(f"{DIRECTORY}/{name}", size, lambda: None)
    path = Path(str(directory), DIRECTORY, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path.open("wb")


@contextmanager
def _local_copy(directory: Location, index: _Index) -> Iterator[Path]:
    if isinstance(directory, Path):
        yield directory / DIRECTORY
        return
    buffer = memoryview(bytearray(CHUNK_BYTES))
    with TemporaryDirectory() as temporary:
        root = Path(temporary).resolve()
        for name in index.files:
            path = (root / name).resolve()
            if root not in path.parents:
                raise CheckpointError(
                    f"{directory / INDEX} names the invalid file {name!r}; delete that index"
                )
            path.parent.mkdir(parents=True, exist_ok=True)
            with storage_at(directory).open(f"{DIRECTORY}/{name}") as read_into, path.open("wb") as file:
                while count := read_into(buffer, file.tell()):
                    file.write(buffer[:count])
        yield root
