"""Makes an uncaught exception exit the trainer promptly, with a code that indicates whether to restart it.

Python exits with 1 for any exception. Schedulers treat that as a bug in the script, but a replica that has
lost its peers should be restarted.

Python also waits for non-daemon threads before it exits. While such a thread keeps the process alive, peers
wait for the failed replica, and the launcher does not restart it.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Any

from procguard.exit_codes import FAILED, code_for

_log = logging.getLogger(__name__)

REPORT_AFTER_S = 1.0
"""If the process is still running this long after an uncaught exception, it reports its failure."""
EXIT_AFTER_S = 30.0
"""How long other threads get to finish, such as one that uploads a checkpoint."""

on_delayed_exit: list[Callable[[BaseException, int], None]] = []
"""Callbacks that receive the exception and the exit code after ``REPORT_AFTER_S``."""
_previous_hook: Callable[[type[BaseException], BaseException, TracebackType | None], Any] | None = None
_crashed = threading.Event()


def install_exit_hook() -> None:
    """Install the ``sys.excepthook`` that sets the exit code. It stays for the life of the process."""
    global _previous_hook
    if _previous_hook is None:
        _previous_hook, sys.excepthook = sys.excepthook, _print_and_exit


def has_crashed() -> bool:
    """Return whether the interpreter is exiting because of an uncaught exception."""
    return _crashed.is_set()


def _print_and_exit(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    assert _previous_hook is not None
    _previous_hook(kind, error, traceback)
    if hasattr(sys, "ps1"):  # an interactive session continues
        return
    code = code_for(error)
    # The interpreter sets sys.last_value for an uncaught exception. If a program calls this hook directly,
    # sys.last_value is not set, and the program must keep running.
    if getattr(sys, "last_value", None) is error and not sys.flags.inspect:
        with suppress(RuntimeError):  # no thread can be started
            _watch_exit(error, code)
    if code != FAILED:
        raise SystemExit(code)  # if sys.excepthook raises SystemExit, Python exits with its code


def _watch_exit(error: BaseException, code: int) -> None:
    # Unlike atexit, this runs before the interpreter joins other threads.
    threading._register_atexit(_crashed.set)  # type: ignore[attr-defined]
    threading.Thread(target=_end_process, args=(error, code), name="procguard-exit", daemon=True).start()


def _end_process(error: BaseException, code: int) -> None:
    _crashed.wait()
    time.sleep(REPORT_AFTER_S)
    for report in on_delayed_exit:
        report(error, code)
    time.sleep(EXIT_AFTER_S - REPORT_AFTER_S)
    main = threading.main_thread()
    if names := [each.name for each in threading.enumerate() if not each.daemon and each is not main]:
        _log.error("Exiting after an uncaught exception without waiting for threads %s", ", ".join(names))
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        os._exit(code)
