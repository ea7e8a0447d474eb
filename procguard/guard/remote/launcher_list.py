"""The launchers that the guard knows, in a file: a guard that starts anew expects them to come back.

Replaced as a whole, without fsync: after a power failure launchers register again, and nothing else is lost.
A file that cannot be understood counts as empty.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from procguard.process.remote_messages import Registration, RemoteCommand
from procguard.system.files import replace_file

_log = logging.getLogger(__name__)

FILE_NAME = "launchers.json"


class KnownLauncher(BaseModel):
    """A launcher, with its worker as it was last heard of."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    registration: Registration
    lost: bool = False
    """It was silent already."""
    commands: tuple[RemoteCommand, ...] = ()
    """What it is to do when it is back."""


class _Content(BaseModel):
    launchers: dict[str, KnownLauncher] = {}


class LauncherList:
    """The file in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE_NAME

    def read(self) -> dict[str, KnownLauncher]:
        """By worker id."""
        try:
            return _Content.model_validate_json(self._path.read_bytes()).launchers
        except FileNotFoundError:
            return {}
        except (OSError, ValidationError) as error:
            _log.warning("%s cannot be read (%s); launchers will register again", self._path, error)
            return {}

    def write(self, launchers: Mapping[str, KnownLauncher]) -> None:
        """Replace the file; a disk that does not take it is reported."""
        content = _Content(launchers=dict(launchers)).model_dump_json(exclude_defaults=True)
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._path, content.encode())
        except OSError as error:
            _log.error("%s cannot be written (%s); launchers will register again", self._path, error.strerror)
