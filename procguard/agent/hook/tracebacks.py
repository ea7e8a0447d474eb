"""Keeps the tracebacks of Ctrl-C and of ProcGuard's deliberate errors off the console.

An error's traceback goes to a file in the worker's log directory. Its message goes to ``PREFIX-PID.error``,
from which the agent prints it once for all ranks.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from contextlib import suppress
from types import TracebackType

from .locations import is_installed

LOG_NAME, SUFFIX = "traceback.log", ".error"


def install(prefix: str) -> None:
    previous, pid, agent = sys.excepthook, os.getpid(), os.getppid()
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")

    def excepthook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, KeyboardInterrupt):
            return
        is_deliberate = isinstance(error, getattr(sys.modules.get("procguard.errors"), "ProcGuardError", ()))
        if is_deliberate and error_file and (os.getpid(), os.getppid()) == (pid, agent):
            with suppress(OSError):
                _hand_over(
                    error, f"{prefix}-{pid}{SUFFIX}", os.path.join(os.path.dirname(error_file), LOG_NAME)
                )
                return
        previous(kind, error, trace)

    if os.environ.get("LOGLEVEL", "").upper() != "DEBUG":
        sys.excepthook = excepthook


def _hand_over(error: BaseException, path: str, log: str) -> None:
    with open(log, "a", encoding="utf-8", errors="backslashreplace") as file:
        traceback.print_exception(type(error), error, error.__traceback__, file=file)
    package = os.path.dirname(sys.modules["procguard.errors"].__file__ or "") + os.sep
    place = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        if not (is_installed(name := frame.f_code.co_filename) or name.startswith(package)):
            place = f"{os.path.basename(name)}:{line}"
    with open(f"{path}.partial", "w", encoding="utf-8") as file:
        json.dump([type(error).__name__, str(error), place, log], file)
    os.replace(f"{path}.partial", path)
