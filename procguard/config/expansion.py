"""Expands ``${VAR}`` and ``~`` in configuration files.

Expansion applies to a worker's ``env`` values and to path settings such as ``working_dir`` and ``log_file``.
It uses the environment of the process that loads the file. ``command`` is not expanded, because it may be a
shell command that needs ``${RANK}`` from the worker's environment.

- ``${VAR:-text}`` gives ``text`` if ``VAR`` is unset or empty, and ``$${`` gives a literal ``${``.
- ``$VAR`` without braces is literal, because passwords may contain ``$``.
- An unset variable without a default is an error, because an empty value would silently change a path.
- In paths, a leading ``~`` is expanded to the home directory.
- Relative paths are resolved against the YAML file's directory, not the working directory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

_REFERENCE = re.compile(
    r"\$(?P<escaped>\$\{)|\$\{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>[^}]*))?\}"
)
_OPEN = re.compile(r"\$\{")


def expand_variables(text: str, environ: Mapping[str, str]) -> str:
    """Expand each ``${VAR}`` in ``text``. Raises ``ValueError`` for an unset variable or invalid syntax."""

    def value(found: re.Match[str]) -> str:
        if found["escaped"]:
            return "${"
        name: str = found["name"]
        if environ.get(name):
            return environ[name]
        if found["default"] is not None:
            return str(found["default"])
        if name in environ:
            return ""
        raise ValueError(
            f"uses the environment variable {name}, which is not set; set it, or write ${{{name}:-DEFAULT}}"
        )

    if _OPEN.search(_REFERENCE.sub("", text)):
        raise ValueError("has an invalid ${ reference; use ${NAME} or ${NAME:-TEXT}, or $${ for a literal ${")
    return _REFERENCE.sub(value, text)


def expand_path(text: str, directory: Path, environ: Mapping[str, str]) -> str:
    """Expand ``text`` and resolve it against ``directory``. Raises ``ValueError`` if that fails."""
    expanded = expand_variables(text, environ)
    if "\0" in expanded:
        raise ValueError("contains a NUL character; remove it")
    if expanded == "~" or expanded.startswith("~/"):
        home = environ.get("HOME") or os.path.expanduser("~")
        expanded = home + expanded[1:]
    elif expanded.startswith("~"):
        expanded = os.path.expanduser(expanded)
    if not expanded:
        raise ValueError("is empty after expanding environment variables; set them, or remove the key")
    return os.path.normpath(directory / expanded)
