"""Pre-flight checks that a worker's executable and directory exist, and that its files are writable.

The checks have no side effects. They are best-effort, because files can change before the worker starts.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from procguard.config.problems import short_repr
from procguard.config.worker import WorkerConfig
from procguard.system.files import own_descriptor


class UnmetRequirement(NamedTuple):
    key: str
    value: object
    explanation: str
    """The end of the error message, after ``key = value``. For example: "is a directory; specify a file"."""


def unmet_requirements(worker: WorkerConfig) -> Iterator[UnmetRequirement]:
    try:
        directory = Path(worker.working_dir or Path.cwd())
    except FileNotFoundError:  # the current directory was removed, but a worker can still inherit it
        directory = Path()
    if explanation := _directory_problem(directory):
        yield UnmetRequirement("working_dir", worker.working_dir or str(directory), explanation)
    elif explanation := _executable_problem(worker, directory):
        yield UnmetRequirement("command", " ".join(worker.command), explanation)
    if worker.pid_file and (
        explanation := write_access_problem(directory / worker.pid_file, creates_directories=False)
    ):
        yield UnmetRequirement("pid_file", worker.pid_file, explanation)
    if worker.log_file and (
        explanation := write_access_problem(directory / worker.log_file, creates_directories=True)
    ):
        yield UnmetRequirement("log_file", worker.log_file, explanation)


def _permission_problem(path: Path) -> str:
    """Describe why access to ``path`` is denied, or return an empty string.

    Call this function before ``exists`` or ``is_dir``, which raise or hide ``PermissionError``.
    """
    try:
        path.stat()
    except PermissionError:
        return "is in a directory that this user cannot access; check its permissions"
    except OSError:  # the caller reports a missing path
        pass
    return ""


def _directory_problem(directory: Path) -> str:
    if explanation := _permission_problem(directory):
        return explanation
    if not directory.exists():
        return "does not exist; create the directory or correct the path"
    if not directory.is_dir():
        return "is not a directory; correct the path"
    if not os.access(directory, os.X_OK):
        return "is not accessible to this user; check its permissions"
    return ""


def _executable_problem(worker: WorkerConfig, directory: Path) -> str:
    """Describe why the worker's executable cannot be run, or return an empty string.

    A name with a slash is resolved against ``directory``. Other names are looked up in the worker's PATH.
    """
    program = worker.command[0]
    if "/" not in program:
        search = worker.env.get("PATH") or os.environ.get("PATH") or os.defpath
        if shutil.which(program, path=search):
            return ""
        has_python3 = program == "python" and shutil.which("python3", path=search)
        hint = "use python3" if has_python3 else "use the full path of the executable"
        return f"starts with {program}, which is not found in PATH = {short_repr(search)}; {hint}"
    path = directory / program
    if explanation := _permission_problem(path):
        return f"starts with {program}, which {explanation}"
    if not path.exists():
        hint = "; ~ is not expanded in commands" if program.startswith("~") else ""
        return f"starts with {program}, but {path} does not exist{hint}; correct the path"
    if path.is_dir() or not os.access(path, os.X_OK):
        return (
            f"starts with {program}, which is not executable; run chmod +x {path}, or start the command "
            "with its interpreter"
        )
    return ""


def write_access_problem(path: Path, *, creates_directories: bool) -> str:
    """Describe why ``path`` cannot be written, or return an empty string.

    Pass ``creates_directories=True`` if missing parent directories will be created before the file is opened.
    """
    # A path such as /dev/stdout names a stream that is already open, so its permissions do not matter.
    if own_descriptor(path) in (1, 2):
        return ""
    if explanation := _permission_problem(path):
        return explanation
    if path.is_dir():
        return "is a directory; specify a file"
    if path.exists():
        writable = os.access(path, os.W_OK)
        return "" if writable else "is not writable by this user; check its permissions"
    directory = path.parent
    while creates_directories and not directory.exists() and directory != directory.parent:
        directory = directory.parent
    if not directory.exists():
        return f"cannot be created: {directory} does not exist; create the directory or correct the path"
    if not directory.is_dir():
        return f"cannot be created: {directory} is not a directory; correct the path"
    if not os.access(directory, os.W_OK | os.X_OK):
        return f"cannot be created: {directory} is not writable by this user; check its permissions"
    return ""
