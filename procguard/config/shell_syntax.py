"""Detects shell syntax in a worker's ``command``, which is executed without a shell.

Operators such as ``|`` and ``>``, and unquoted ``$NAME`` or ``*.txt``, would reach the program as literal
arguments. That is almost always a mistake, so they are reported. The exceptions are forms that some programs
expect: Java's ``Outer$Inner``, torchrun's ``${local_rank}``, and a glob after an option (``-name *.txt``).

Backslash line continuations are supported. However, YAML may fold the newline into a space, so a backslash
followed by a space is reported too. So are a leading ``NAME=value``, command substitution, and a second
command on its own line. Expansions are allowed if the command itself runs a shell.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from itertools import pairwise

_WORD = re.compile(r"""(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s'"\\])+""", re.DOTALL)
_OPERATOR = re.compile(r"\|{1,2}|&{1,2}|;|(?:[0-9]*|&)(?:>|<).*|.+;")
_QUOTED_OR_ESCAPED = re.compile(r"""'[^']*'|"(?:\\.|[^"\\])*"|\\.""", re.DOTALL)
_ESCAPED = re.compile(r"\\.", re.DOTALL)
_SUBSTITUTION = re.compile(r"\$\(|`")
_VARIABLE = re.compile(r"(?<![A-Za-z0-9$])\$(?:[A-Za-z_]|\{[A-Z_][A-Z0-9_]*\})")
_PATH = re.compile(r"[\w./~*][\w./~*-]*")
_QUOTING = set("'\"\\")
_ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")
_SHELLS = {"sh", "bash", "dash", "zsh", "ksh", "fish"}
_SHELL_HINT = "use sh -c '...'"


def join_continuation_lines(command: str) -> str:
    """Remove backslash-newline continuations, except within single quotes."""

    def remove_continuations(found: re.Match[str]) -> str:
        if found[0].startswith("'"):
            return found[0]
        return _ESCAPED.sub(lambda escaped: "" if escaped[0] == "\\\n" else escaped[0], found[0])

    return _QUOTED_OR_ESCAPED.sub(remove_continuations, command)


def leading_assignment_problem(command: str) -> str:
    """Return an error message if the command starts with ``NAME=value``, or else an empty string."""
    first = _WORD.search(command)
    if first and _ASSIGNMENT.match(first[0]):
        return f"starts with the assignment {first[0]!r}; move it to env, or {_SHELL_HINT}"
    return ""


def shell_syntax_problem(command: str, which: Callable[[str], str | None] = shutil.which) -> str:
    """Return a message about any unquoted shell syntax in ``command``, or else an empty string."""
    words = _WORD.findall(command)
    if problem := leading_assignment_problem(command):
        return problem
    for word in words:
        if _OPERATOR.fullmatch(word) and not set(word) & _QUOTING:
            where = ", or set working_dir" if words[0] == "cd" else ""
            return f"contains {word!r}, which is passed literally; for shell syntax, {_SHELL_HINT}{where}"
    if any(word.startswith("\\ ") for word in words):
        return "contains a backslash before a space; YAML already joins the lines, so remove the backslashes"
    if second := _second_command(command, which):
        return (
            f"has a line starting with {second!r}, which is passed as arguments; to run several commands, "
            f"{_SHELL_HINT}, or indent continuation lines"
        )
    if any(word.rpartition("/")[2] in _SHELLS for word in words):
        return ""  # the command runs a shell, which interprets the remaining syntax
    unquoted = re.sub(r"'[^']*'|\\.", "", command)
    if found := _SUBSTITUTION.search(unquoted):
        return f"contains {found[0]!r}, which is passed literally; for shell syntax, {_SHELL_HINT}"
    for before, word in pairwise(["", *words]):
        is_glob = ("*." in word or "/*" in word) and _PATH.fullmatch(word) and not before.startswith("-")
        if (is_glob or _VARIABLE.search(word)) and not set(word) & _QUOTING:
            return (
                f"contains {word!r}, which is passed literally; to expand it, {_SHELL_HINT}, or quote it "
                "to silence this warning"
            )
    return ""


def _second_command(command: str, which: Callable[[str], str | None]) -> str:
    """Detect a command string that holds several commands, one per line.

    Return the first word of the second command, or an empty string. An unindented line counts as a new
    command if ``which`` finds its first word on the PATH.
    """
    for before, word in pairwise(_WORD.finditer(command)):
        if command[before.end() : word.start()].endswith("\n") and which(word[0]):
            return word[0]
    return ""
