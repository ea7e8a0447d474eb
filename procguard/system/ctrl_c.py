"""Ctrl-C before a command has begun its work: it ends without a word, with exit status 130.

Python answers SIGINT with a traceback of whatever it is importing at that moment, or loses it there. So the
console scripts import their command under a handler that ends the process at once. A module
that is run by ``python -m`` calls ``quiet_start`` before its other imports.

The interpreter's own start comes before all this, and still shows a traceback: nothing of ours runs yet. For
the same reason this imports next to nothing.
"""

from __future__ import annotations

import os
import signal

TYPE_CHECKING = False  # typing itself takes milliseconds
if TYPE_CHECKING:
    from types import FrameType

EXIT_STATUS = 130
"""As a shell tells of a program that SIGINT has ended."""
_IMPORT = "<frozen importlib._bootstrap>"


def quiet_start() -> None:
    """From now on Ctrl-C ends this process, unless it was started to ignore that (``&`` in a script)."""
    _replace(signal.default_int_handler, _end)


def as_ever() -> None:
    """Undo ``quiet_start``."""
    _replace(_end, signal.default_int_handler)


class Working:
    """``with Working():`` Ctrl-C is a KeyboardInterrupt, so that a command can tidy up; uncaught it is exit
    status 130.

    During an import it goes on ending the process, for an exception might never come out of there.
    """

    def __enter__(self) -> None:
        _replace(_end, _interrupt)

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        _replace(_interrupt, _end)
        if kind is KeyboardInterrupt:
            raise SystemExit(EXIT_STATUS) from None


def _replace(old: object, new: signal._HANDLER) -> None:
    if signal.getsignal(signal.SIGINT) is old:
        signal.signal(signal.SIGINT, new)


def _end(number: int, frame: FrameType | None) -> None:
    os._exit(EXIT_STATUS)


def _interrupt(number: int, frame: FrameType | None) -> None:
    while frame is not None:
        if frame.f_code.co_filename == _IMPORT:
            _end(number, frame)
        frame = frame.f_back
    raise KeyboardInterrupt
