"""The token that visitors from elsewhere need: from the settings, from a variable, or made once and kept.

It is kept in a file that only the guard's user reads, so that launchers and browsers know the next guard too.
"""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from procguard.config.guard import token_text
from procguard.env import Variable
from procguard.errors import UsageError
from procguard.system.files import replace_file

_log = logging.getLogger(__name__)

VARIABLE = "PROCGUARD_TOKEN"
FILE_NAME = "web.token"
TOKEN_BYTES = 32
FILE_BYTES_MAX = 1 << 12


class Token(NamedTuple):
    """The token, and whether somebody has chosen it: then they know it, and it is not printed."""

    text: str
    is_chosen: bool


def find_token(setting: str | None, environ: Mapping[str, str], folder: Path | None) -> Token:
    """The token that counts. Raises ``ConfigError``: the variable holds none.

    Args:
        setting: from the configuration file.
        folder: for the token that is made; None: it is forgotten at the end.
    """
    if setting:
        return Token(setting, True)
    named = Variable(VARIABLE, _parse).read(environ)
    if isinstance(named, str):
        return Token(named, True)
    if folder is None:
        return Token(secrets.token_urlsafe(TOKEN_BYTES), False)
    return Token(_kept(folder / FILE_NAME), False)


def _parse(text: str) -> str:
    try:
        return token_text(text)
    except ValueError as error:
        raise UsageError(f"its value {error}") from None


def _kept(path: Path) -> str:
    with suppress(OSError, ValueError):  # none yet, or no token: then a new one
        if not path.stat().st_mode & 0o077:
            with path.open(encoding="ascii") as file:
                return token_text(file.read(FILE_BYTES_MAX).strip())
        _log.warning(
            "%s is readable by other users; generating a new token. Update PROCGUARD_TOKEN for remote "
            "workers",
            path,
        )
    token = secrets.token_urlsafe(TOKEN_BYTES)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileNotFoundError):
            os.unlink(path)
        replace_file(path, f"{token}\n".encode(), mode=0o600)
    except OSError as error:
        _log.warning(
            "%s cannot be written (%s); the token will change when the guard restarts", path, error.strerror
        )
    return token
