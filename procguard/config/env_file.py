"""Files of ``NAME=value`` lines, as people keep them beside a program (``.env``): a worker's ``env_file``.

- Blank lines and those that begin with ``#`` are skipped; so is ``export`` before a name.
- A value without quotes ends with the line, or where a ``#`` follows a space; spaces around it do not count.
  Between single quotes all is as written. Between double quotes ``\\n``, ``\\r``, ``\\t``, ``\\"``, ``\\\\``
  and ``\\$`` are what they are elsewhere. Between quotes a value may go over several lines.
- Nothing is filled in: ``${NAME}`` stays as it is. The values are secrets more often than not, and a ``$`` in
  a password is a ``$``.

A mistake is told by its line, never with what stands there.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from procguard.config.encoding import EncodingError, decode_text

FILE_BYTES_MAX = 1 << 20

_NOTHING = re.compile(r"[^\S\n]*(?:#[^\n]*)?(?:\n|\Z)")
_NAME = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?([A-Za-z_][A-Za-z0-9_.]*)[^\S\n]*=")
_QUOTED = re.compile(r"""[^\S\n]*(?:'([^']*)'|"([^"\\]*(?:\\.[^"\\]*)*)")""", re.DOTALL)
_OPEN_QUOTE = re.compile(r"""[^\S\n]*['"]""")
_REST = re.compile(r"[^\n]*(?:\n|\Z)")
_COMMENT = re.compile(r"\s#.*")
_ESCAPE = re.compile(r'\\([nrt"\\$])')
_ESCAPED = {"n": "\n", "r": "\r", "t": "\t"}


def read_env_file(path: Path) -> tuple[dict[str, str], list[str]]:
    """The variables in the file, of two alike the last one; and what is wrong with it, if anything is.

    Returns:
        Phrases that follow the path: what is wrong, in which line, and what to do.
    """
    try:
        if not path.is_file():
            wrong = "is not a file" if path.exists() else "does not exist"
            return {}, [f"{wrong}; specify a file of NAME=value lines, or remove env_file"]
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        return {}, [f"cannot be read ({error.strerror}); check its permissions"]
    if len(content) > FILE_BYTES_MAX:
        return {}, [f"is larger than {FILE_BYTES_MAX} bytes; check that it is an environment file"]
    try:
        return parsed(decode_text(content))
    except EncodingError as error:
        return {}, [f"has an error on line {error.line}: {error}"]


def parsed(text: str) -> tuple[dict[str, str], list[str]]:
    """``read_env_file`` of what stands in the file."""
    variables: dict[str, str] = {}
    mistakes = []
    for line, name, value, wrong in _assignments(text):
        if wrong:
            mistakes.append(f"has an error on line {line}: {wrong}")
        else:
            variables[name] = value
    return variables, mistakes


def _assignments(text: str) -> Iterator[tuple[int, str, str, str]]:
    """Of each: its line, name and value, and what is wrong with it."""
    at, line, counted = 0, 1, 0
    while at < len(text):
        if nothing := _NOTHING.match(text, at):
            at = nothing.end()
            continue
        line, counted = line + text.count("\n", counted, at), at
        name = _NAME.match(text, at)
        if name is None:
            yield line, "", "", "expected NAME=value; start comments with #"
            at = _end_of_line(text, at)
            continue
        quoted = _QUOTED.match(text, name.end())
        if quoted is None and _OPEN_QUOTE.match(text, name.end()):
            yield (
                line,
                name[1],
                "",
                "unterminated quote; add the closing quote",
            )
            at = _end_of_line(text, at)
        elif quoted is None:
            at = _end_of_line(text, name.end())
            yield line, name[1], _COMMENT.sub("", text[name.end() : at]).strip(), ""
        else:
            value = quoted[1] if quoted[1] is not None else _ESCAPE.sub(_character, quoted[2])
            ended = _NOTHING.match(text, quoted.end())
            yield (
                line,
                name[1],
                value,
                "" if ended else "unexpected text after the closing quote; quote the entire value",
            )
            at = ended.end() if ended else _end_of_line(text, quoted.end())


def _end_of_line(text: str, at: int) -> int:
    found = _REST.match(text, at)
    assert found is not None
    return found.end()


def _character(escape: re.Match[str]) -> str:
    return _ESCAPED.get(escape[1], escape[1])


def named_in(entry: Mapping[str, Any]) -> list[str]:
    """The paths of a worker's ``env_file``, as far as they are any; the model judges the rest."""
    named = entry.get("env_file")
    listed: Collection[Any] = named if isinstance(named, (list, tuple)) else [named]
    return [path for path in listed if isinstance(path, str) and path]


def with_variables(entry: Mapping[str, Any], variables: Mapping[str, str]) -> dict[str, Any]:
    """A worker's settings with these variables of its files; those of its ``env`` win."""
    env = entry.get("env", {})
    return {**entry, "env": {**variables, **env}} if isinstance(env, Mapping) else dict(entry)
