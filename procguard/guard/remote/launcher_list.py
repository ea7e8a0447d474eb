"""Persists the list of launchers, so that a restarted guard waits for them to reconnect.

A *launcher* (``procguard-worker``) runs a worker on another machine for the *guard* (ProcGuard's process
supervisor).

The file is replaced atomically but not fsynced, because launchers simply register again if it is lost. An
invalid file is treated as empty.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from procguard.guard.remote.messages import Registration, RemoteCommand, RemoteEvent
from procguard.system.files import replace_file

_log = logging.getLogger(__name__)

FILE_NAME = "launchers.json"


class KnownLauncher(BaseModel):
    """A launcher and the last reported state of its worker."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    registration: Registration
    lost: bool = False
    """Whether the launcher's heartbeat had timed out when the file was written."""
    commands: tuple[RemoteCommand, ...] = ()
    """The commands to deliver when the launcher reconnects."""
    ending: RemoteEvent | None = None
    """The worker's latest event, if it is a failure or a clean exit."""


class _Content(BaseModel):
    launchers: dict[str, KnownLauncher] = {}


class LauncherList:
    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME

    def read(self) -> dict[str, KnownLauncher]:
        try:
            return _Content.model_validate_json(self._path.read_bytes()).launchers
        except FileNotFoundError:
            return {}
        except (OSError, ValidationError) as error:
            _log.warning("%s cannot be read (%s); launchers will register again", self._path, error)
            return {}

    def write(self, launchers: Mapping[str, KnownLauncher]) -> None:
        """Replace the file. Write errors are logged, not raised."""
        content = _Content(launchers=dict(launchers)).model_dump_json(exclude_defaults=True)
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._path, content.encode())
        except OSError as error:
            _log.error("%s cannot be written (%s); launchers will register again", self._path, error.strerror)
