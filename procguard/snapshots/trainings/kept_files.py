"""Keeps copies of a finished training's best model in its directory, for the restarts after its end.

Frameworks find that model by its path, which a later training may overwrite and the script may delete.

``adapters.auto.companion_files`` keeps a tokenizer and a model's custom code for exports in the same way.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from procguard.errors import CheckpointError
from procguard.snapshots.storage.bucket import BucketStorage
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.decoding import resolved

BEST_MODEL = ".procguard-best-model"
CHUNK_BYTES = 8 << 20

_log = logging.getLogger(__name__)


class Index(msgspec.Struct):
    """The list of the copied files. It is written last, so it proves that the copy is complete."""

    final_step: int
    files: list[str]
    modified_ns: list[int] = []

    def describes(self, root: Path) -> bool:
        """Return whether the originals under ``root`` are unchanged."""
        try:
            return _times_of(root, self.files) == self.modified_ns
        except OSError:
            return False


class KeptFiles:
    """One copy, in the subdirectory ``name`` of a training's ``directory``."""

    def __init__(self, directory: Location, name: str = BEST_MODEL) -> None:
        self._directory = directory
        self._storage = storage_at(directory)
        self._name = name
        self._index_name = f"{name}.json"

    def index_at(self, final_step: int) -> Index | None:
        """Return the index if there is a complete copy from a training that ended at ``final_step``."""
        index = self._read_index()
        return index if index is not None and index.final_step == final_step else None

    def _read_index(self) -> Index | None:
        try:
            content = self._storage.read(self._index_name, CHUNK_BYTES)
            index: Index = msgspec.json.decode(content, type=resolved(Index))
        except (FileNotFoundError, msgspec.DecodeError):
            return None
        return index

    def store(self, root: Path, names: Sequence[str], final_step: int) -> None:
        """Copy the files ``names`` under ``root``. A failure only logs a warning."""
        try:
            self._storage.delete(self._index_name)
            if isinstance(self._directory, Path):
                shutil.rmtree(self._directory / self._name, ignore_errors=True)
            self._copy(root, names)
            if names:
                index = Index(final_step, list(names), _times_of(root, names))
                self._storage.put(self._index_name, msgspec.json.encode(index))
        except OSError as error:
            _log.warning("A restart depends on the model in %s, which could not be copied: %s", root, error)

    def duplicate(self, name: str) -> None:
        """Before a rewind, copy the files to another name, where the next ``store`` cannot replace them."""
        if isinstance(self._directory, Path):
            with suppress(FileNotFoundError):
                shutil.copytree(self._directory / self._name, self._directory / name, dirs_exist_ok=True)
        elif (index := self._read_index()) is not None:
            with self.local_root(index) as root:
                KeptFiles(self._directory, name)._copy(root, index.files)

    @contextmanager
    def local_root(self, index: Index) -> Iterator[Path]:
        """Yield a local directory that holds the copied files."""
        if isinstance(self._directory, Path):
            yield self._directory / self._name
            return
        with TemporaryDirectory() as temporary:
            root = Path(temporary).resolve()
            for name in index.files:
                self._download(name, root)
            yield root

    def _copy(self, root: Path, names: Sequence[str]) -> None:
        for name in names:
            source = root / name
            with source.open("rb") as file, self._new_file(name, source.stat().st_size) as target:
                shutil.copyfileobj(file, target, CHUNK_BYTES)

    def _download(self, name: str, root: Path) -> None:
        path = (root / name).resolve()
        if root not in path.parents:
            raise CheckpointError(
                f"{self._directory / self._index_name} names the invalid file {name!r}; delete that index"
            )
        path.parent.mkdir(parents=True, exist_ok=True)
        buffer = memoryview(bytearray(CHUNK_BYTES))
        with self._storage.open(f"{self._name}/{name}") as read_into, path.open("wb") as file:
            while count := read_into(buffer, file.tell()):
                file.write(buffer[:count])

    def _new_file(self, name: str, size: int) -> Any:
        if isinstance(self._storage, BucketStorage):
            return self._storage.upload(f"{self._name}/{name}", size, lambda: None)
        path = Path(str(self._directory), self._name, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        return path.open("wb")


def _times_of(root: Path, names: Sequence[str]) -> list[int]:
    return [(root / name).stat().st_mtime_ns for name in names]
