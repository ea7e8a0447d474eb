"""Stops a rehearsed script before it writes into the real job's checkpoint directory.

ProcGuard's own files go elsewhere, but a script may also keep its final model or its log there.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from procguard.errors import UsageError
from procguard.system.after_import import after_import

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_CHANGED_ARGUMENTS = {"os.remove": 1, "os.truncate": 1, "shutil.rmtree": 1, "os.rename": 2}
"""For each audit event, how many of its first arguments are paths that it changes."""


def is_inside(path: str, directory: str) -> bool:
    if "://" in directory:
        return f"{path}/".startswith(f"{directory.rstrip('/')}/")
    return Path(os.path.realpath(path)).is_relative_to(directory)


class Fence:
    def __init__(self, run_directory: Path, real_directory: str) -> None:
        self._run_directory = str(run_directory)
        self._protected = {real_directory} - {""}

    def install(self) -> None:
        sys.addaudithook(self._audit)
        # These two write their files without Python's help.
        after_import("torch.serialization", self._guard_torch_save)
        after_import("safetensors", self._guard_safetensors)

    def protect(self, directory: str | os.PathLike[str]) -> None:
        """Add a directory that the script itself has named."""
        if not is_inside(os.fspath(directory), self._run_directory):
            self._protected.add(os.path.realpath(directory))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & WRITE_FLAGS:
            self._check(arguments[0])
        elif event in _CHANGED_ARGUMENTS:
            for path in arguments[: _CHANGED_ARGUMENTS[event]]:
                self._check(path)

    def _guard_torch_save(self, module: Any) -> None:
        writer = module._open_zipfile_writer_file
        original = writer.__init__

        def initialize(instance: Any, name: str, *args: Any, **kwargs: Any) -> None:
            self._check(name)
            original(instance, name, *args, **kwargs)

        writer.__init__ = initialize

    def _guard_safetensors(self, module: Any) -> None:
        original = module.serialize_file

        def serialize_file(tensors: Any, filename: Any, *args: Any, **kwargs: Any) -> Any:
            self._check(filename)
            return original(tensors, filename, *args, **kwargs)

        module.serialize_file = serialize_file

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
