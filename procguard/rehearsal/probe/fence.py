"""Stops a rehearsed script before it writes into the real job's checkpoint directory.

ProcGuard's own files go elsewhere, but a script may also keep its final model or its log there.
All other writes are reported, so that the rehearsal finds the models that are saved outside of ``{out}``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

from procguard.errors import UsageError
from procguard.system.after_import import after_import

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_DELETING_EVENTS = ("os.remove", "os.truncate", "shutil.rmtree")


def is_inside(path: str, directory: str) -> bool:
    if "://" in directory:
        return f"{path}/".startswith(f"{directory.rstrip('/')}/")
    return Path(os.path.realpath(path)).is_relative_to(directory)


class Fence:
    def __init__(self, run_directory: Path, real_directory: str, on_write: Callable[[str], None]) -> None:
        self._on_write = on_write
        self._run_directory = str(run_directory)
        self._protected = {real_directory} - {""}

    def install(self) -> None:
        sys.addaudithook(self._audit)
        # These write their files without Python's help.
        after_import("torch.serialization", self._guard_torch_save)
        after_import("torch.jit._script", self._guard_torchscript)
        after_import("torch.export", self._guard_export)
        after_import("safetensors", self._guard_safetensors)

    def protect(self, directory: str | os.PathLike[str]) -> None:
        """Add a directory that the script itself has named."""
        if not is_inside(os.fspath(directory), self._run_directory):
            self._protected.add(os.path.realpath(directory))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & WRITE_FLAGS:
            # ``tempfile`` passes its directory to ``open``. The file that it then creates has its own event.
            if not os.path.isdir(arguments[0]):
                self._begin_write(arguments[0])
        elif event == "os.rename":
            self._check(arguments[0])
            self._begin_write(arguments[1])
            self._report_moved_files(Path(os.fsdecode(arguments[0])), Path(os.fsdecode(arguments[1])))
        elif event in _DELETING_EVENTS:
            self._check(arguments[0])

    def _guard_torch_save(self, module: Any) -> None:
        self._guard(module._open_zipfile_writer_file, "__init__", "name")

    def _guard_torchscript(self, module: Any) -> None:
        self._guard(getattr(module, "RecursiveScriptModule", None), "save", "f")

    def _guard_export(self, module: Any) -> None:
        self._guard(module, "save", "f")

    def _guard_safetensors(self, module: Any) -> None:
        self._guard(module, "serialize_file", "filename")

    def _guard(self, owner: Any, name: str, parameter: str) -> None:
        """Watch a function whose second argument, ``parameter``, is the file that it writes."""
        if (original := getattr(owner, name, None)) is None:  # as with PYTORCH_JIT=0
            return

        @wraps(original)
        def write(*args: Any, **kwargs: Any) -> Any:
            self._begin_write(args[1] if len(args) > 1 else kwargs.get(parameter))
            return original(*args, **kwargs)

        setattr(owner, name, write)

    def _begin_write(self, target: Any) -> None:
        self._check(target)
        if isinstance(target, (str, bytes, os.PathLike)):
            self._on_write(os.path.abspath(os.fsdecode(target)))

    def _report_moved_files(self, source: Path, target: Path) -> None:
        for directory, _, names in os.walk(source):
            for name in names:
                self._on_write(os.path.abspath(target / Path(directory, name).relative_to(source)))

    def _check(self, target: Any) -> None:
        if not (self._protected and isinstance(target, (str, bytes, os.PathLike))):
            return
        path = os.fsdecode(target)
        if "__pycache__" in path or is_inside(path, self._run_directory):
            return
        for directory in self._protected:
            # Deleting or renaming a parent changes the directory too.
            if is_inside(path, directory) or is_inside(directory, os.path.realpath(path)):
                raise UsageError(
                    f"the script changes {path!r}, and with it the real job's checkpoint directory "
                    f"{directory!r}; for a rehearsal, have it write to {{out}}"
                )
