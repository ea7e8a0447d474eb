"""Writes an export under a temporary name first, so that a failed one leaves nothing behind.

``Export.files`` maps each name to the function that writes it. A format that is a single file has only the
name ``ONLY_FILE``.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from procguard.errors import UsageError
from procguard.snapshots.export.description import COMPANION_FILES
from procguard.snapshots.export.plan import ONLY_FILE, Export
from procguard.snapshots.export.tensors import Tensor, read_tensor
from procguard.snapshots.format import Damaged
from procguard.snapshots.inspection import OnProgress, StoredCheckpoint
from procguard.snapshots.storage.locations import Location
from procguard.snapshots.trainings.kept_files import KeptFiles
from procguard.system.files import is_dir, is_file

_MODEL_FILE = re.compile(r"(adapter_)?model(-\d+-of-\d+)?\.safetensors(\.index\.json)?|adapter_config\.json")
"""If an earlier export has left such a file, ``from_pretrained`` may prefer it to the new ones."""


def write_export(
    export: Export, checkpoint: StoredCheckpoint, training: Location, output: Path, on_progress: OnProgress
) -> int:
    """Write the file or directory ``output``, one tensor at a time. Returns its size."""
    total = sum(tensor.length for tensor in export.tensors)
    done = 0

    def read(tensor: Tensor) -> Iterator[memoryview]:
        nonlocal done
        for piece in read_tensor(checkpoint, tensor):
            yield piece
            done += len(piece)
            on_progress(done, total)

    if is_dir(output):
        _reject_other_kind(export, output)
    # Open the files now, because a running job may delete the checkpoint during the export.
    checkpoint.hold_files(chunk for tensor in export.tensors for chunk in tensor.chunks)
    with _temporary_directory(output if is_dir(output) else output.parent) as temporary:
        if ONLY_FILE not in export.files:
            _copy_companion_files(training, temporary)
        for name, write in export.files.items():
            with _new_path(temporary, name).open("wb") as file:
                write(file, read)
                file.flush()
                os.fsync(file.fileno())
        written = [path for path in temporary.rglob("*") if is_file(path)]
        size = sum(path.stat().st_size for path in written)
        if ONLY_FILE in export.files:
            (temporary / ONLY_FILE).replace(output)
        elif is_dir(output):
            _replace_files(temporary, written, output)
        else:
            temporary.rename(output)
    return size


def _reject_other_kind(export: Export, output: Path) -> None:
    """Never replace a whole model with an adapter, which needs it, or the other way around."""
    is_adapter = any(Path(name).name.startswith("adapter_") for name in export.files)
    for path in output.iterdir():
        if _MODEL_FILE.fullmatch(path.name) and path.name.startswith("adapter_") != is_adapter:
            kind = "a whole model" if is_adapter else "an adapter"
            raise UsageError(f"{str(output)!r} holds {kind} ({path.name}); choose another directory")


@contextmanager
def _temporary_directory(parent: Path) -> Iterator[Path]:
    path = parent / f".procguard-{uuid4().hex[:8]}.partial"
    path.mkdir()  # unlike tempfile's, it has the permissions that the export should get
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


def _new_path(root: Path, name: str) -> Path:
    if os.path.isabs(name) or ".." in Path(name).parts:
        raise Damaged(f"it names the invalid file {name!r}")
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    return root / name


def _copy_companion_files(training: Location, target: Path) -> None:
    """Copy the tokenizer and the model's custom code, which the job has kept under the step 0."""
    kept = KeptFiles(training, COMPANION_FILES)
    if (index := kept.index_at(0)) is not None:
        with kept.local_root(index) as root:
            for name in index.files:
                shutil.copyfile(root / name, _new_path(target, name))


def _replace_files(source: Path, written: list[Path], output: Path) -> None:
    """Old weights go first, so that an interruption cannot leave a loadable mixture of two models."""
    for path in output.iterdir():
        if _MODEL_FILE.fullmatch(path.name):
            path.unlink()
    for path in written:
        path.replace(_new_path(output, str(path.relative_to(source))))
