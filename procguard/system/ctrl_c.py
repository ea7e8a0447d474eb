"""Makes Ctrl-C during startup exit silently with status 130.

By default, a SIGINT during an import prints a traceback or is swallowed. Entry points therefore call
``quiet_start`` before their other imports. This module imports almost nothing, so that the handler is
installed as early as possible.
"""

from __future__ import annotations

import os
import signal

TYPE_CHECKING = False  # importing typing takes milliseconds
if TYPE_CHECKING:
    from types import FrameType

EXIT_STATUS = 130
"""The status that a shell reports for a program terminated by SIGINT."""
_IMPORTLIB_FILENAME = "<frozen importlib._bootstrap>"


def quiet_start() -> None:
    """Make Ctrl-C exit immediately. Does nothing if SIGINT is ignored, as in a shell's background job."""
    _replace(signal.default_int_handler, _exit_now)


def restore_default() -> None:
    """Restore Python's default Ctrl-C behavior, which is to raise ``KeyboardInterrupt``."""
    _replace(_exit_now, signal.default_int_handler)


class Interruptible:
    """Wraps a command's main work, after startup. In this context, Ctrl-C raises ``KeyboardInterrupt``.

    The exception lets the command clean up. If it is not caught, the process exits with status 130. During an
    import, Ctrl-C still exits immediately, because the import could swallow the exception.
    """

    def __enter__(self) -> None:
        _replace(_exit_now, _interrupt)

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        _replace(_interrupt, _exit_now)
        if kind is KeyboardInterrupt:
            raise SystemExit(EXIT_STATUS) from None


def _replace(old: object, new: signal._HANDLER) -> None:
    if signal.getsignal(signal.SIGINT) is old:
        signal.signal(signal.SIGINT, new)


def _exit_now(number: int, frame: FrameType | None) -> None:
    os._exit(EXIT_STATUS)


def _interrupt(number: int, frame: FrameType | None) -> None:
    while frame is not None:
        if frame.f_code.co_filename == _IMPORTLIB_FILENAME:
            _exit_now(number, frame)
        frame = frame.f_back
    raise KeyboardInterrupt
