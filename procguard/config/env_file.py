r"""Parses a worker's ``env_file``, a ``.env`` file of ``NAME=value`` lines.

- Blank lines, lines that start with ``#``, and an ``export`` prefix are ignored.
- An unquoted value is stripped, and ends at the end of the line or at a ``#`` after whitespace.
- Single-quoted values are literal. Double-quoted values support the escapes ``\n``, ``\r``, ``\t``, ``\"``,
  ``\\`` and ``\$``. Quoted values may span lines.
- ``${NAME}`` is not expanded, because values are often passwords that contain a literal ``$``.

Error messages give the line number but never the content, which may be secret.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from procguard.config.encoding import EncodingError, decode_text
from procguard.system.files import exists, is_file

FILE_BYTES_MAX = 1 << 20

_BLANK_OR_COMMENT = re.compile(r"[^\S\n]*(?:#[^\n]*)?(?:\n|\Z)")
_NAME = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?([A-Za-z_][A-Za-z0-9_.]*)[^\S\n]*=")
_QUOTED = re.compile(r"""[^\S\n]*(?:'([^']*)'|"([^"\\]*(?:\\.[^"\\]*)*)")""", re.DOTALL)
_OPEN_QUOTE = re.compile(r"""[^\S\n]*['"]""")
_REST = re.compile(r"[^\n]*(?:\n|\Z)")
_COMMENT = re.compile(r"\s#.*")
_ESCAPE = re.compile(r'\\([nrt"\\$])')
_ESCAPED = {"n": "\n", "r": "\r", "t": "\t"}


def read_env_file(path: Path) -> tuple[dict[str, str], list[str]]:
    """Return the file's variables and a list of error messages. The last assignment of a name wins.

    The caller must prefix each message with the path, as in "PATH does not exist".
    """
    try:
        if not is_file(path):
            problem = "is not a file" if exists(path) else "does not exist"
            return {}, [f"{problem}; specify a file of NAME=value lines, or remove env_file"]
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        return {}, [f"cannot be read ({error.strerror}); check its permissions"]
    if len(content) > FILE_BYTES_MAX:
        return {}, [f"is larger than {FILE_BYTES_MAX} bytes; check that it is an environment file"]
    try:
        return parse_env_text(decode_text(content))
    except EncodingError as error:
        return {}, [f"has an error on line {error.line}: {error}"]


def parse_env_text(text: str) -> tuple[dict[str, str], list[str]]:
    variables: dict[str, str] = {}
    errors = []
    position = 0
    line = 1
    lines_counted_to = 0
    while position < len(text):
        if blank := _BLANK_OR_COMMENT.match(text, position):
            position = blank.end()
            continue
        line = line + text.count("\n", lines_counted_to, position)
        lines_counted_to = position
        problem = ""
        if (name := _NAME.match(text, position)) is None:
            problem = "expected NAME=value; start comments with #"
        elif quoted := _QUOTED.match(text, name.end()):
            position = quoted.end()
            if _BLANK_OR_COMMENT.match(text, position):
                variables[name[1]] = quoted[1] if quoted[1] is not None else _ESCAPE.sub(_unescape, quoted[2])
            else:
                problem = "unexpected text after the closing quote; quote the entire value"
        elif _OPEN_QUOTE.match(text, name.end()):
            problem = "unterminated quote; add the closing quote"
        else:
            variables[name[1]] = _COMMENT.sub("", text[name.end() : _end_of_line(text, position)]).strip()
        if problem:
            errors.append(f"has an error on line {line}: {problem}")
        position = _end_of_line(text, position)
    return variables, errors


def _end_of_line(text: str, position: int) -> int:
    found = _REST.match(text, position)
    assert found is not None
    return found.end()


def _unescape(escape: re.Match[str]) -> str:
    return _ESCAPED.get(escape[1], escape[1])


def env_file_paths(entry: Mapping[str, Any]) -> list[str]:
    """Return the paths in a worker's ``env_file``. Skips invalid entries, which ``WorkerConfig`` reports."""
    named = entry.get("env_file")
    listed: Collection[Any] = named if isinstance(named, (list, tuple)) else [named]
    return [path for path in listed if isinstance(path, str) and path]


def with_variables(entry: Mapping[str, Any], variables: Mapping[str, str]) -> dict[str, Any]:
    """Return a worker's settings with ``variables`` merged into ``env``. Existing values take precedence."""
    env = entry.get("env", {})
    return {**entry, "env": {**variables, **env}} if isinstance(env, Mapping) else dict(entry)
