"""Gets the web server's API token from the configuration or ``PROCGUARD_TOKEN``, or else generates one.

A generated token is saved in an owner-only file, so that clients stay authenticated after a restart.
"""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from procguard.env import Variable
from procguard.errors import UsageError
from procguard.guard.config.schema import token_text
from procguard.system.files import replace_file
from procguard.web.access.admission import TOKEN_ENV_VAR

_log = logging.getLogger(__name__)

FILE_NAME = "web.token"
TOKEN_BYTES = 32
FILE_BYTES_MAX = 1 << 12


class Token(NamedTuple):
    """The API token. A user-provided token is never printed."""

    text: str
    is_user_provided: bool


def find_token(setting: str | None, environ: Mapping[str, str], directory: Path | None) -> Token:
    """Return the effective token. Raises ``ConfigError`` if ``PROCGUARD_TOKEN`` is invalid.

    Args:
        setting: The token from the configuration file, if any.
        directory: Where to save a generated token. If None, it is not saved.
    """
    if setting:
        return Token(setting, True)
    named = Variable(TOKEN_ENV_VAR, _parse).read(environ)
    if isinstance(named, str):
        return Token(named, True)
    if directory is None:
        return Token(secrets.token_urlsafe(TOKEN_BYTES), False)
    return Token(_load_or_generate(directory / FILE_NAME), False)


def _parse(text: str) -> str:
    try:
        return token_text(text)
    except ValueError as error:
        raise UsageError(f"its value {error}") from None


def _load_or_generate(path: Path) -> str:
    with suppress(OSError, ValueError):  # if the token file is missing or invalid, generate a new token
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
