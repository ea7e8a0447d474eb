"""Lets a restarted worker take over the build of a C++ extension from a process that was killed.

PyTorch marks a build with a file that a killed builder leaves behind, and then waits for it indefinitely.
Here the builder also holds a kernel lock, which ends with its process.
"""

from __future__ import annotations

import fcntl
import os
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.system.after_import import after_import
else:
    from .after_import import after_import

BUILDING = b"building"
"""The content of the locked file while a worker of procguard-run owns PyTorch's file."""
REPORT_AFTER_S = 10.0


def install() -> None:
    after_import("torch.utils.file_baton", _patch)


def _patch(module: Any) -> None:
    baton = module.FileBaton
    try_acquire = baton.try_acquire
    release = baton.release
    wait = baton.wait

    def acquire_or_take_over(self: Any, *args: Any, **kwargs: Any) -> bool:
        """Return whether this process must build. After False, PyTorch waits until its file is gone."""
        try:
            file = open(f"{self.lock_file_path}.procguard", "ab+", buffering=0)  # noqa: SIM115
            has_waited = _lock(file)
        except OSError:  # the file system has no locks
            return bool(try_acquire(self, *args, **kwargs))
        # A builder clears the marker before it unlocks, so one that is still here was left by a crash.
        if os.pread(file.fileno(), len(BUILDING), 0) == BUILDING:
            with suppress(FileNotFoundError):
                os.unlink(self.lock_file_path)
        elif has_waited or os.path.exists(self.lock_file_path):
            # Another worker has just finished the build, or a process outside procguard-run owns the file.
            file.close()
            return False
        file.truncate(0)
        file.write(BUILDING)
        self.procguard_file = file
        if not (is_acquired := bool(try_acquire(self, *args, **kwargs))):
            _unlock(self)
        return is_acquired

    def release_both(self: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return release(self, *args, **kwargs)
        finally:
            _unlock(self)

    def wait_and_report(self: Any, *args: Any, **kwargs: Any) -> Any:
        deadline = time.monotonic() + REPORT_AFTER_S
        while os.path.exists(self.lock_file_path) and time.monotonic() < deadline:
            time.sleep(self.wait_seconds)
        if os.path.exists(self.lock_file_path):
            print(
                f"procguard-run: waiting for the lock file {self.lock_file_path}, which a process outside "
                "procguard-run created. If no build is running, delete it and restart the job",
                file=sys.stderr,
                flush=True,
            )
        return wait(self, *args, **kwargs)

    baton.try_acquire = acquire_or_take_over
    baton.release = release_both
    baton.wait = wait_and_report


def _lock(file: Any) -> bool:
    """Return whether another worker held the lock first."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        fcntl.flock(file, fcntl.LOCK_EX)
        return True
    return False


def _unlock(baton: Any) -> None:
    if file := vars(baton).pop("procguard_file", None):
        with file:
            file.truncate(0)
            fcntl.flock(file, fcntl.LOCK_UN)  # a forked child would keep the lock
