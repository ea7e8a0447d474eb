"""Keeps the tracebacks of Ctrl-C and of ProcGuard's deliberate errors off the console.

An error's traceback goes to a file in the worker's log directory. Its message goes to ``PREFIX-PID.error``,
from which the agent prints it once for all ranks. A ``UsageError`` also gets its exit code, which prevents
restarts, if no ``Manager`` exists yet to set it.

Other exceptions print as usual, and so does everything with ``LOGLEVEL=DEBUG``. A bug in ProcGuard is also
reported as an internal error.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from contextlib import redirect_stderr, suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING

from .joining import USAGE
from .locations import is_installed

if TYPE_CHECKING:
    from procguard.containment import error_log
else:
    from . import error_log

LOG_NAME = "traceback.log"
SUFFIX = ".error"
OTHER_ENVIRONMENT = (
    "procguard-run: the script ran with the launcher's Python, {}. If its packages are in another "
    "environment, set PYTHON_EXEC to the python of that environment."
)


def install(prefix: str, launchers_python: str | None = None) -> None:
    previous = sys.excepthook
    pid = os.getpid()
    agent = os.getppid()
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    is_quiet = os.environ.get("LOGLEVEL", "").upper() != "DEBUG"

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if is_quiet and isinstance(error, KeyboardInterrupt):
            return
        # Print normally in a forked child, or if the agent has exited and can no longer print the message.
        is_worker = (os.getpid(), os.getppid()) == (pid, agent)
        if is_quiet and is_worker and error_file and _is_a(error, "ProcGuardError"):
            with suppress(OSError):
                _hand_over(
                    error, f"{prefix}-{pid}{SUFFIX}", os.path.join(os.path.dirname(error_file), LOG_NAME)
                )
                return
        previous(kind, error, trace)
        error_log.record_if_internal(error, "training", "a worker has failed")
        # The prefix ends with the local rank. Only one worker prints the hint, since all lack the module.
        is_first = prefix.endswith("/0") and is_worker
        if isinstance(error, ModuleNotFoundError) and sys.executable == launchers_python and is_first:
            print(OTHER_ENVIRONMENT.format(sys.executable), file=sys.stderr, flush=True)

    def excepthook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if _needs_usage_code(error):
            # torch.distributed's hook collects this output in a buffer, which SystemExit would discard.
            with redirect_stderr(sys.__stderr__):
                show(kind, error, trace)
            raise SystemExit(USAGE)
        show(kind, error, trace)

    sys.excepthook = excepthook
    sys.unraisablehook = partial(error_log.record_unraisable, sys.unraisablehook)


def _is_a(error: BaseException, name: str) -> bool:
    return isinstance(error, getattr(sys.modules.get("procguard.errors"), name, ()))


def _needs_usage_code(error: BaseException) -> bool:
    # Python sets ``last_value`` only for an uncaught exception, and ``ps1`` only in an interactive session.
    is_fatal = getattr(sys, "last_value", None) is error and not hasattr(sys, "ps1")
    has_manager_hook = getattr(sys.modules.get("procguard.client.uncaught"), "_previous_hook", None)
    return is_fatal and not has_manager_hook and _is_a(error, "UsageError")


def _hand_over(error: BaseException, path: str, log: str) -> None:
    with open(log, "a", encoding="utf-8", errors="backslashreplace") as file:
        traceback.print_exception(type(error), error, error.__traceback__, file=file)
    package = os.path.dirname(sys.modules["procguard.errors"].__file__ or "") + os.sep
    place = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        name = frame.f_code.co_filename
        is_generated = name == "<string>" and bool(place)  # such as a dataclass's __init__
        if not (is_generated or is_installed(name) or name.startswith(package)):
            place = f"{os.path.basename(name)}:{line}"
    with open(f"{path}.partial", "w", encoding="utf-8") as file:
        json.dump([type(error).__name__, str(error), place, log], file)
    os.replace(f"{path}.partial", path)
