"""Determines how the script has ended, for the exit handlers of all front ends.

Python does not pass the exit status to exit handlers, but three facts decide it. An uncaught exception is in
``sys.last_value``. A script that has run to its end has returned from its outermost frame. Any other script
has raised ``SystemExit``, whose status was passed to ``sys.exit`` or is read by the interpreter.

Seeing that read takes a change of the built-in type. Only a script that leaves its final checkpoint to an
exit handler needs it, so ``watch_raised_exits`` is a separate call.
"""

from __future__ import annotations

import atexit
import ctypes
import dis
import enum
import gc
import sys
import threading
from types import FrameType
from typing import Any

from procguard.hook.exit_calls import EXIT_FUNCTIONS, ExitFunction, is_success
from procguard.system.stacks import current_frames


class Ending(enum.Enum):
    SUCCESS = enum.auto()
    FAILURE = enum.auto()
    UNKNOWN = enum.auto()
    """The script has raised ``SystemExit`` itself, and its status was not watched or never read."""


class _ExitCode:
    """Replaces the descriptor ``SystemExit.code``, to see the status of a ``raise SystemExit(...)``.

    The interpreter reads that attribute once the exception has left all frames, and offers no hook for it.
    """

    def __init__(self) -> None:
        self.ending: Ending | None = None
        self._original = vars(SystemExit)["code"]

    def install(self) -> None:
        if vars(SystemExit)["code"] is not self._original:
            return
        self._put(property(self._read, self._original.__set__, self._original.__delete__))
        atexit.register(self._put, self._original)

    def _read(self, error: SystemExit) -> Any:
        status = self._original.__get__(error)
        # Without a calling frame, the reader is the exiting interpreter, and not code that caught the
        # exception.
        if sys._getframe().f_back is None:
            self.ending = Ending.SUCCESS if is_success(status) else Ending.FAILURE
        return status

    @staticmethod
    def _put(descriptor: Any) -> None:
        """Set ``SystemExit.code``. A built-in type rejects ``setattr``, so write to the type's dict."""
        (attributes,) = gc.get_referents(vars(SystemExit))
        attributes["code"] = descriptor
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(SystemExit))


class ScriptExit:
    """Collects the facts about the script's exit. ``script_exit`` is the process's one instance."""

    def __init__(self) -> None:
        self._outermost: FrameType | None = None
        self._has_returned = False
        self._code = _ExitCode()
        self._exit_functions: list[Any] = []

    def watch(self) -> None:
        """Start watching for the script's exit. Call this while the script runs, before training."""
        if self._outermost is None:
            atexit.register(self._read_frame)
        frame = current_frames().get(threading.main_thread().ident or 0)
        while frame is not None:
            self._outermost = frame
            frame = frame.f_back
        self._exit_functions = wrap_exit_functions()
        for function in self._exit_functions:
            function.requested_success = None  # the script has caught any earlier exit

    def watch_raised_exits(self) -> None:
        """Also learn the status of a ``raise SystemExit(...)``. Repeated calls do nothing."""
        self._code.install()

    def ending(self) -> Ending:
        """Return how the script has ended. Call only from an exit handler."""
        self._read_frame()
        if hasattr(sys, "last_value"):
            return Ending.FAILURE
        if self._code.ending is not None:
            return self._code.ending
        if self._has_returned:
            return Ending.SUCCESS
        # The wrappers of ``sys.exit`` and its aliases record whether their last status meant success, or
        # None.
        requests = {function.requested_success for function in self._exit_functions}
        if False in requests:
            return Ending.FAILURE
        return Ending.SUCCESS if True in requests else Ending.UNKNOWN

    def _read_frame(self) -> None:
        """Record whether the script's outermost frame has returned.

        Also release the frame, which would keep the script's globals from being finalized.
        """
        if (frame := self._outermost) is not None:
            self._has_returned = dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN_")
            self._outermost = None


def wrap_exit_functions() -> list[Any]:
    """Return the wrappers of the exit functions. The launcher's hook may have installed its own copies."""
    places = [(module, name) for module, name in EXIT_FUNCTIONS if hasattr(module, name)]
    for module, name in places:
        if not hasattr(getattr(module, name), "requested_success"):
            setattr(module, name, ExitFunction(module, name))
    return [getattr(module, name) for module, name in places]


def replace_exit_status(status: int) -> None:
    """From an exit handler, make the process exit with ``status``.

    Unlike ``os._exit``, this takes effect only after Python has run the other handlers and closed its files.
    """
    libc = ctypes.CDLL(None)
    # Register ``_exit(status)`` as a C exit handler, which runs after the interpreter has shut down.
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(status), None)


script_exit = ScriptExit()
