"""The worker's side of hang diagnosis: reports progress, answers the agent, and records uncaught exceptions.

Each process creates these files in the agent's private directory, named ``PREFIX-PID``:

- ``.sock`` answers requests.
- ``.stacks`` receives ``faulthandler`` output, after a fatal signal or ``DUMP_SIGNAL``.
- ``.json`` holds the state at an uncaught exception.
"""

from __future__ import annotations

import _thread
import atexit
import faulthandler
import json
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any

from . import channel
from .flight_recorder import FlightRecorder
from .import_log import ImportLog

DUMP_SIGNAL = int(signal.SIGRTMIN) + 10
"""Dumps the main stack of a process whose monitor thread cannot get the GIL."""
OUTER_FRAMES_MAX, INNER_FRAMES_MAX = 30, 30
REQUEST_TIMEOUT_S = 5.0
ERROR_MARKER = "writtenByHook"
STEP_REPORTS = "procguard.client.step_reports"


class Monitor:
    """One per worker process."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings, self._pid = settings, os.getpid()
        self._path = f"{settings['prefix']}-{self._pid}"
        self._main_thread = _thread.get_ident()
        self._recorder = FlightRecorder()
        self._imports = ImportLog() if settings["log_imports"] else None
        self._counters: list[str] = []
        self._lock = _thread.allocate_lock()
        """Held during calls into torch, which must not overlap with interpreter shutdown."""
        self._error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
        self._has_recorded = False

    def start(self) -> None:
        """Install the handlers and start the thread."""
        listener = socket.socket(socket.AF_UNIX)
        with channel.short_path(f"{self._path}.sock") as address:
            listener.bind(address)
        listener.listen()
        if self._settings["diagnose"]:
            self._watch_failures()
        atexit.register(self._exit)
        # The thread is invisible to the threading module, which scripts use to join all threads. It
        # inherits a mask that leaves every signal to the script's threads.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            _thread.start_new_thread(self._serve, (listener.detach(),))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _watch_failures(self) -> None:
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

    def _serve(self, fd: int) -> None:
        poll = select.poll()
        poll.register(fd, select.POLLIN)
        with suppress(OSError):  # the script closed our descriptor
            while True:
                if poll.poll(self._settings["interval_s"] * 1000):
                    listener = socket.socket(fileno=fd)
                    try:
                        self._answer(listener.accept()[0])
                    finally:
                        listener.detach()
                self._report_progress()

    def _answer(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, ValueError):
            connection.settimeout(REQUEST_TIMEOUT_S)
            request = channel.receive(connection)
            if request == "state":
                channel.send(connection, self._state())
            elif self._imports:
                imports = self._imports
                channel.send(connection, imports.count if request == "import count" else imports.report())

    def _report_progress(self) -> None:
        if not (self._settings["diagnose"] and self._settings["pipe"]):
            return
        with self._lock:
            counters = self._recorder.counters()
        if counters == self._counters:
            return
        self._counters = counters
        line = json.dumps({"pid": self._pid, "collectives": True, "has_steps": STEP_REPORTS in sys.modules})
        with suppress(OSError):
            # Opening it for reading as well rules out SIGPIPE if the agent is gone.
            pipe = os.open(self._settings["pipe"], os.O_RDWR | os.O_NONBLOCK)
            try:
                os.write(pipe, f"{line}\n".encode())
            finally:
                os.close(pipe)

    def _state(self) -> dict[str, Any]:
        stack, groups = _stack(sys._current_frames().get(self._main_thread)), None
        if self._lock.acquire(timeout=REQUEST_TIMEOUT_S):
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
            state = {**self._state(), "stack": _shortened(stack)}
            _write(f"{self._path}.json", {**state, "error": f"{type(error).__name__}: {error}"})

    def _exit(self) -> None:
        if os.getpid() != self._pid:
            return
        if self._settings["diagnose"]:  # in case the script replaced sys.excepthook
            error = getattr(sys, "last_value", None)
            trace = getattr(error, "__traceback__", None)
            if trace is not None and trace.tb_frame.f_back is None:  # pytest also sets last_value
                self._record(error)
        self._lock.acquire(timeout=REQUEST_TIMEOUT_S)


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
