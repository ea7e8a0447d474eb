"""The worker's side of diagnosis: describes this process to the agent, and records how it fails.

Each process creates these files in the agent's private directory, named ``PREFIX-PID``:

- ``.stacks`` receives ``faulthandler`` output, after a fatal signal or ``DUMP_SIGNAL``.
- ``.json`` holds the state at an uncaught exception.
"""

from __future__ import annotations

import _thread
import atexit
import faulthandler
import json
import os
import signal
import sys
import time
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any

from .flight_recorder import FlightRecorder

DUMP_SIGNAL = int(signal.SIGRTMIN) + 10
"""Dumps the main stack of a process whose monitor thread cannot get the GIL."""
OUTER_FRAMES_MAX, INNER_FRAMES_MAX = 30, 30
LOCK_TIMEOUT_S = 5.0
ERROR_MARKER = "writtenByHook"


class Inspector:
    """One per worker process, created on its main thread. ``path`` is the common prefix of its files."""

    def __init__(self, path: str) -> None:
        self._path, self._pid = path, os.getpid()
        self._main_thread = _thread.get_ident()
        self._recorder = FlightRecorder()
        self._lock = _thread.allocate_lock()
        """Held during calls into torch, which must not overlap with interpreter shutdown."""
        self._error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
        self._has_recorded = False

    def install(self) -> None:
        """Record crashes and uncaught exceptions from now on."""
        stacks = os.open(f"{self._path}.stacks", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        faulthandler.register(DUMP_SIGNAL, stacks, all_threads=False)
        if not faulthandler.is_enabled():
            faulthandler.enable(stacks)
        with suppress(OSError), open(self._error_file, encoding="utf-8") as file:
            if ERROR_MARKER in file.read():  # the wrapper script continued after an earlier command failed
                os.unlink(self._error_file)
        previous = sys.excepthook

        def excepthook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
            self._record(error)
            previous(kind, error, trace)

        sys.excepthook = excepthook
        atexit.register(self._exit)

    def counters(self) -> list[str]:
        """Return values that change whenever a collective is enqueued or completes."""
        with self._lock:
            return self._recorder.counters()

    def state(self) -> dict[str, Any]:
        """Return the stack of the main thread and the latest collectives."""
        stack, groups = _stack(sys._current_frames().get(self._main_thread)), None
        if self._lock.acquire(timeout=LOCK_TIMEOUT_S):
            try:
                groups = self._recorder.groups()
            finally:
                self._lock.release()
        return {"stack": stack, "groups": groups}

    def _record(self, error: BaseException | None) -> None:
        if self._has_recorded or os.getpid() != self._pid or not isinstance(error, Exception):
            return
        self._has_recorded = True
        with suppress(Exception):  # the traceback is printed regardless
            import traceback

            if self._error_file and not os.path.exists(self._error_file):  # @record writes the same format
                text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
                extra = {"py_callstack": text, "timestamp": str(int(time.time())), ERROR_MARKER: True}
                message = {"message": f"{type(error).__name__}: {error}", "extraInfo": extra}
                _write(self._error_file, {"message": message})
            frames = traceback.walk_tb(error.__traceback__)
            stack = [[frame.f_code.co_filename, line, frame.f_code.co_name] for frame, line in frames]
            state = {**self.state(), "stack": _shortened(stack)}
            _write(f"{self._path}.json", {**state, "error": f"{type(error).__name__}: {error}"})

    def _exit(self) -> None:
        if os.getpid() != self._pid:
            return
        error = getattr(sys, "last_value", None)  # in case the script replaced sys.excepthook
        trace = getattr(error, "__traceback__", None)
        if trace is not None and trace.tb_frame.f_back is None:  # pytest also sets last_value
            self._record(error)
        self._lock.acquire(timeout=LOCK_TIMEOUT_S)


def _stack(frame: FrameType | None) -> list[list[Any]]:
    """Return file, line and function of each frame, innermost last."""
    frames: list[list[Any]] = []
    while frame is not None:
        frames.append([frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name])
        frame = frame.f_back
    return _shortened(frames[::-1])


def _shortened(stack: list[list[Any]]) -> list[list[Any]]:
    stack = [frame for frame in stack if not frame[0].startswith("<frozen ")]
    return stack[:OUTER_FRAMES_MAX] + stack[OUTER_FRAMES_MAX:][-INNER_FRAMES_MAX:]


def _write(path: str, content: Any) -> None:
    with open(f"{path}.partial", "w", encoding="utf-8") as file:
        json.dump(content, file)
    os.replace(f"{path}.partial", path)
