"""Searches the call stack for the code that has called ProcGuard, and parses the statements that it runs.

The *script* is any code outside ProcGuard. Some of these functions count frames, so wrapping one in a helper
changes its result.

With replicas, ProcGuard must infer what the script does not pass to it: its ``GradScaler``, whether it loops
over a loader or only peeks at a batch, and how it counts its epochs (``replicas.loop``).
``first_caller_outside`` locates a script's own collective for a warning.
"""

from __future__ import annotations

import ast
import dis
import linecache
import sys
import threading
import traceback
from collections import ChainMap
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import filterfalse
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")
STATEMENT_CACHE_SIZE = 256
_parsing = threading.RLock()
"""Some Python 3.11 releases raise ``SystemError`` if two threads build a syntax tree concurrently."""


def find_caller(kind: type[T], method: str) -> T | None:
    """Return the innermost instance of ``kind`` whose ``method`` is on the stack."""
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_name == method and isinstance(caller := frame.f_locals.get("self"), kind):
            return caller
        frame = frame.f_back
    return None


def is_advanced_by_call() -> bool:
    """In a generator, return whether a call such as ``next()`` is advancing it, and not a ``for`` loop."""
    frame = sys._getframe(1).f_back
    return frame is not None and "CALL" in dis.opname[frame.f_code.co_code[frame.f_lasti]]


def is_called_by_script(function: str) -> bool:
    """Return whether code outside ProcGuard called the running ``function``, or a namesake that did."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name != function:
        frame = frame.f_back
    while frame is not None and frame.f_code.co_name == function:
        frame = frame.f_back
    return not _is_own(frame)


def first_caller_outside(prefixes: tuple[str, ...]) -> tuple[str, str]:
    """Return the module, and the file and line, of the innermost caller that is in none of these modules."""
    own_package = __name__.rpartition(".")[0]
    for frame in _frames():
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith((own_package, *prefixes)):
            return module, f"{frame.f_code.co_filename}:{frame.f_lineno}"
    return "", "The script"


def script_statements() -> Iterator[tuple[list[ast.stmt], Mapping[str, Any]]]:
    """For each outside caller, yield its running statements, if it has source, and its variables."""
    for frame in filterfalse(_is_own, _frames()):
        if not frame.f_code.co_name.endswith("comp>"):  # a comprehension, before Python 3.12
            statements = _statements_at(frame.f_code.co_filename, frame.f_lineno or 0)
            yield statements, ChainMap(dict(frame.f_locals), frame.f_globals)


def _frames() -> Iterator[FrameType]:
    return (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))


def _is_own(frame: FrameType | None) -> bool:
    return frame is None or str(frame.f_globals.get("__name__")).startswith("procguard.")


@lru_cache(maxsize=STATEMENT_CACHE_SIZE)
def _statements_at(file: str, line: int) -> list[ast.stmt]:
    """Return the statements of one function that enclose a line, innermost first."""
    found: list[ast.stmt] = []
    # The file may have been edited since it was loaded, and another library may parse without the lock.
    with _parsing, suppress(SyntaxError, SystemError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
            if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or 0):
                if isinstance(node, ast.FunctionDef):
                    found.clear()
                elif not found or found[0].lineno != line:
                    found.insert(0, node)
    return found
