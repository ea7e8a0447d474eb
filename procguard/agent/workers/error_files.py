"""Passes a worker's uncaught exception to the agent that launched it, through a JSON error file.

The format is the same as that of torchelastic's ``@record`` decorator, so either project can read the other's
files. The agent tolerates truncated and invalid files.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import wraps
from pathlib import Path
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from procguard.agent.workers.environment import ERROR_FILE
from procguard.system.files import replace_file

P = ParamSpec("P")
R = TypeVar("R")

FILE_BYTES_MAX = 4 << 20
TEXT_CHARS_MAX = 64 << 10


@dataclass(frozen=True, slots=True)
class WorkerError:
    """A worker's recorded error. ``written_at`` is Unix time, and ``content`` is the whole parsed file."""

    message: str
    traceback: str
    written_at: float
    content: dict[str, Any] = field(default_factory=dict)


def record(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a worker's main function so that the agent reports the traceback of an uncaught exception."""

    @wraps(function)
    def recorded(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except Exception as error:
            here = error.__traceback__
            write_error(error, here.tb_next if here else None)
            raise

    return recorded


def write_error(error: BaseException, tb: TracebackType | None) -> None:
    """Write an exception to ``$TORCHELASTIC_ERROR_FILE``, if that variable is set."""
    path = os.environ.get(ERROR_FILE)
    if not path:
        return
    message = {
        "message": f"{type(error).__name__}: {error}",
        "extraInfo": {
            "py_callstack": "".join(traceback.format_exception(type(error), error, tb)),
            "timestamp": str(int(time.time())),
        },
    }
    with contextlib.suppress(OSError):  # the exception is still printed to stderr
        replace_file(path, json.dumps({"message": message}).encode(), mode=0o644)


def read_error(path: Path) -> WorkerError | None:
    """Read a worker's error file. Return None if it is missing or empty."""
    try:
        with path.open("rb") as file:
            written_at = os.fstat(file.fileno()).st_mtime
            text = file.read(FILE_BYTES_MAX).decode(errors="replace")
    except OSError:
        return None
    if not text:
        return None
    try:
        content = json.loads(text)
        message = content["message"]
        if isinstance(message, str):
            return WorkerError(_truncate(message), "", written_at, content)
        stack = message.get("extraInfo", {}).get("py_callstack", "")
        return WorkerError(
            _truncate(str(message.get("message", ""))), _truncate(str(stack)), written_at, content
        )
    except (ValueError, RecursionError, LookupError, TypeError, AttributeError):
        return WorkerError(
            f"(the error file cannot be read: truncated or invalid JSON) {text[:200]}", "", written_at
        )


def propagate_error(content: dict[str, Any], exit_code: int) -> None:
    """Copy a worker's error into the agent's own error file, for the process that launched the agent."""
    path = os.environ.get(ERROR_FILE)
    if not path or not content:
        return
    message = content.get("message")
    if isinstance(message, dict):
        content = {**content, "message": {**message, "errorCode": exit_code}}
    with contextlib.suppress(OSError):
        replace_file(path, json.dumps(content).encode(), mode=0o644)


def _truncate(text: str) -> str:
    return text if len(text) <= TEXT_CHARS_MAX else text[:TEXT_CHARS_MAX] + "\n... (truncated)"
