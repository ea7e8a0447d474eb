"""Makes a trainer exit promptly after an uncaught exception, with a meaningful exit code.

By default, Python exits with code 1 for any exception. Schedulers treat that as a bug in the script, even if
the replica merely lost its peers and should be restarted.

Python also joins non-daemon threads before it exits. A lingering thread would keep the failed replica alive,
which blocks its peers and prevents a restart.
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
"""How long after an uncaught exception the ``on_delayed_exit`` callbacks run."""
EXIT_AFTER_S = 30.0
"""How long non-daemon threads, such as a checkpoint upload, get to finish before a forced exit."""

on_delayed_exit: list[Callable[[BaseException, int], None]] = []
"""Callbacks that report the failure if the process is slow to exit, given the exception and exit code.

``membership.membership`` adds one, so that the peers need not wait for the exit.
"""
_previous_hook: Callable[[type[BaseException], BaseException, TracebackType | None], Any] | None = None
_crashed = threading.Event()


def install_exit_hook() -> None:
    """Permanently install the ``sys.excepthook`` that sets the exit code."""
    global _previous_hook  # noqa: PLW0603 - the hook is process-wide
    if _previous_hook is None:
        _previous_hook = sys.excepthook
        sys.excepthook = _print_and_exit


def has_crashed() -> bool:
    """Return whether the interpreter is exiting because of an uncaught exception."""
    return _crashed.is_set()


def _print_and_exit(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    assert _previous_hook is not None
    _previous_hook(kind, error, traceback)
    if hasattr(sys, "ps1"):  # do not exit an interactive session
        return
    code = code_for(error)
    # Start the exit watchdog only if the exception is really uncaught, in which case the interpreter has set
    # sys.last_value. A program may also call sys.excepthook directly and keep running.
    if getattr(sys, "last_value", None) is error and not sys.flags.inspect:
        with suppress(RuntimeError):  # starting the watchdog thread can fail
            _start_exit_watchdog(error, code)
    if code != FAILED:
        raise SystemExit(code)  # if sys.excepthook raises SystemExit, Python exits with its code


def _start_exit_watchdog(error: BaseException, code: int) -> None:
    # Unlike atexit handlers, threading's exit handlers run before the interpreter joins non-daemon threads.
    threading._register_atexit(_crashed.set)  # type: ignore[attr-defined]
    threading.Thread(
        target=_run_exit_watchdog, args=(error, code), name="procguard-exit", daemon=True
    ).start()


def _run_exit_watchdog(error: BaseException, code: int) -> None:
    _crashed.wait()
    time.sleep(REPORT_AFTER_S)
    for report in on_delayed_exit:
        report(error, code)
    time.sleep(EXIT_AFTER_S - REPORT_AFTER_S)
    main = threading.main_thread()
    if names := [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main]:
        _log.error("Exiting after an uncaught exception without waiting for threads %s", ", ".join(names))
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        os._exit(code)
