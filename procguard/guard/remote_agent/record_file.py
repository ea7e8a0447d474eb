"""Persists the state of a remote agent (``procguard-worker``) across its restarts.

The agent, also called the *launcher*, runs one worker for a supervisor on another machine. A file lock
prevents two agents from running the same worker.
"""

from __future__ import annotations

import logging
import os
import secrets
from pathlib import Path

from pydantic import ValidationError

from procguard.errors import StateError, UsageError
from procguard.guard.remote_agent.core import LauncherRecord
from procguard.system import proc
from procguard.system.files import Locked, lock_file, replace_file

_log = logging.getLogger(__name__)


class RecordFile:
    """Stores a ``LauncherRecord`` in ``directory``, which is created if necessary.

    Raises:
        UsageError: another remote agent has locked the directory.
        StateError: the directory cannot be used.
    """

    def __init__(self, directory: Path, worker_id: str) -> None:
        self._path = directory / "launcher.json"
        self._last_write_succeeded = True
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._lock = lock_file(directory / "lock")
        except Locked as locked:
            raise UsageError(
                f"worker_id = {worker_id!r}: a launcher for this worker is already running (pid "
                f"{locked.pid}); stop it, or use another --worker-id"
            ) from None
        except OSError as error:
            raise StateError(
                f"{directory}: cannot store the launcher's files ({error.strerror}); run it in a writable "
                "directory"
            ) from None

    def read(self, *, autostart: bool) -> LauncherRecord:
        """Load the saved record. If it is missing or unreadable, return a new one that uses ``autostart``."""
        record = None
        try:
            record = LauncherRecord.model_validate_json(self._path.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, ValidationError) as error:
            _log.warning("%s cannot be read; starting with an empty state: %s", self._path, error)
        boot_id = proc.boot_id()
        if record is None:
            return LauncherRecord(launcher_id=secrets.token_hex(16), wanted=autostart, boot_id=boot_id)
        if record.boot_id != boot_id:  # monotonic times are invalid after a reboot
            return record.model_copy(update={"boot_id": boot_id, "restarts_due": (), "failures_in_a_row": 0})
        return record

    def write(self, record: LauncherRecord) -> None:
        """Replace the record atomically.

        A write error is logged once and not raised. Unsaved changes are lost if the remote agent is killed.
        """
        try:
            replace_file(self._path, record.model_dump_json(exclude_defaults=True).encode())
            self._last_write_succeeded = True
        except OSError as error:
            if self._last_write_succeeded:
                _log.error(
                    "%s cannot be written (%s); recent commands will be lost if the launcher is killed",
                    self._path, error.strerror,
                )  # fmt: skip
            self._last_write_succeeded = False

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock)
