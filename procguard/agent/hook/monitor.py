"""A thread in the worker that reports progress and answers the agent's requests.

Each process listens on ``PREFIX-PID.sock`` in the agent's private directory.
"""

from __future__ import annotations

import _thread
import json
import os
import select
import signal
import socket
import sys
from contextlib import suppress
from typing import Any

from . import channel
from .import_log import ImportLog
from .inspector import Inspector

REQUEST_TIMEOUT_S = 5.0
STEP_REPORTS = "procguard.client.step_reports"


class Monitor:
    """One per worker process."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings, self._pid = settings, os.getpid()
        self._path = f"{settings['prefix']}-{self._pid}"
        self._inspector = Inspector(self._path)
        self._imports = ImportLog() if settings["log_imports"] else None
        self._counters: list[str] = []

    def start(self) -> None:
        """Install the handlers and start the thread."""
        listener = socket.socket(socket.AF_UNIX)
        with channel.short_path(f"{self._path}.sock") as address:
            listener.bind(address)
        listener.listen()
        if self._settings["diagnose"]:
            self._inspector.install()
        # The thread is invisible to the threading module, which scripts use to join all threads. It
        # inherits a mask that leaves every signal to the script's threads.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            _thread.start_new_thread(self._serve, (listener.detach(),))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _serve(self, fd: int) -> None:
        self._inspector.attach()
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
                channel.send(connection, self._inspector.state())
            elif self._imports:
                imports = self._imports
                channel.send(connection, imports.count if request == "import count" else imports.report())

    def _report_progress(self) -> None:
        if not (self._settings["diagnose"] and self._settings["pipe"]):
            return
        counters = self._inspector.counters()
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
