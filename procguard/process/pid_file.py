"""Writes a worker's PID and a newline to its configured ``pid_file``, for use by external tools only."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
from pathlib import Path

from procguard.errors import UsageError
from procguard.system.files import opened, replace_file

_log = logging.getLogger(__name__)

CONTENT_BYTES_MAX = 64


class PidFile:
    def __init__(self, worker_id: str, path: Path) -> None:
        self._worker_id = worker_id
        self._path = path
        self._temp_path = path.with_name(f"{path.name}.tmp")

    def prepare(self) -> None:
        """Check that the file is writable before the worker starts, by creating a temporary file.

        Raises:
            UsageError: The file cannot be written. A full disk is ignored, so that the worker still starts.
        """
        if self._path.is_dir():
            raise self._unwritable_error("it is a directory")
        try:
            self._temp_path.write_bytes(b"")
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise self._unwritable_error(str(error.strerror)) from None

    def write(self, pid: int) -> None:
        """Write the PID, and log an error on failure."""
        try:
            replace_file(self._path, b"%d\n" % pid, mode=0o644)
        except OSError as error:
            _log.error("%s: pid_file: %s was not written: %s", self._worker_id, self._path, error.strerror)

    def remove(self, pid: int) -> None:
        """Remove the file, unless it now contains another PID."""
        with contextlib.suppress(OSError):
            with opened(self._path, os.O_RDONLY) as descriptor:
                content = os.read(descriptor, CONTENT_BYTES_MAX)
            if content.strip() == str(pid).encode():
                self._path.unlink()

    def remove_temp_file(self) -> None:
        """Remove the temporary file from ``prepare`` if the worker failed to start."""
        with contextlib.suppress(OSError):
            self._temp_path.unlink()

    def _unwritable_error(self, why: str) -> UsageError:
        return UsageError(
            f"{self._worker_id}: pid_file: {str(self._path)!r} cannot be written ({why}); specify a file "
            "in a writable directory"
        )
