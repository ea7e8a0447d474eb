"""A background thread in each worker that reports progress to the agent and answers its requests.

The thread is part of the *hook*, the code that the ``procguard-run`` agent injects into a worker before the
training script starts. It listens on ``PREFIX-PID.sock`` in the agent's private directory. Its settings come
from ``agent.workers.hook``. The requests serve to diagnose hangs, to find stragglers, and to learn which
modules a warm restart should preload.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from . import VARIABLE, channel, flight_recorder, progress_bars
from .import_log import ImportLog
from .inspector import Inspector
from .wait_counts import WaitCounts

if TYPE_CHECKING:
    from procguard.containment import hidden_threads, parts
else:
    from . import hidden_threads, parts

REQUEST_TIMEOUT_S = 5.0


class Monitor:
    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._pid = os.getpid()
        self._path = f"{settings['prefix']}-{self._pid}"
        self._inspector = Inspector(self._path)
        if settings["diagnose"]:  # before the import log, which would take this for a change by the script
            flight_recorder.turn_on()
        self._imports = ImportLog() if settings["log_imports"] else None
        self._waits = WaitCounts(self._inspector.has_pending_call)
        """Samples how often this rank waits for the others, which reveals a straggler."""
        self._counters: list[str] = []
        """The flight recorder's counters at the last report. Any change counts as progress."""

    def start(self) -> None:
        fd = self._listen()
        self._patch_exec()
        # This process may have paused the agent's hang detection and then called ``os.exec*``. The first
        # report after the exec clears such a stale pause. Send it before the script starts, when there is no
        # new pause to lose.
        self._report_progress()
        if self._settings["diagnose"]:
            self._inspector.install()
        # Block all signals in the new thread, so that they are delivered to the script's threads.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            hidden_threads.start_hidden_thread(self._serve, fd)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _listen(self) -> int:
        with socket.socket(socket.AF_UNIX) as listener, channel.short_path(f"{self._path}.sock") as address:
            if os.stat(os.path.dirname(address)).st_uid != os.geteuid():
                raise PermissionError(f"{os.path.dirname(self._path)} belongs to another user")
            with suppress(FileNotFoundError):
                os.unlink(address)  # a stale socket file remains after an exec
            listener.bind(address)
            listener.listen()
            return listener.detach()

    def _patch_exec(self) -> None:
        """Patch ``os.execv`` and ``os.execve`` so that the new program loads the hook too.

        All other ``os.exec*`` functions call these two.
        """
        execv = os.execv
        execve = os.execve

        def execve_with_hook(path: Any, argv: Any, env: Any) -> Any:
            if os.getpid() == self._pid:
                env = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}
                paths = os.pathsep.join(filter(None, [self._settings["path"], env.get("PYTHONPATH")]))
                env.update({VARIABLE: json.dumps({**self._settings, "is_exec": True}), "PYTHONPATH": paths})
            return execve(path, argv, env)

        def execv_with_hook(path: Any, argv: Any) -> Any:
            return execve_with_hook(path, argv, os.environ) if os.getpid() == self._pid else execv(path, argv)

        os.execv = execv_with_hook
        os.execve = execve_with_hook

    def _serve(self, fd: int) -> None:
        with parts.DIAGNOSIS:
            self._inspector.attach_signal_thread()
        # Stop serving if the script closes the socket's file descriptor.
        with parts.HANG_DETECTION, suppress(OSError):
            while True:
                if self._await_request(fd):
                    listener = socket.socket(fileno=fd)
                    try:
                        self._answer(listener.accept()[0])
                    finally:
                        listener.detach()
                if not os.path.exists(f"{self._path}.sock"):
                    # Recreate the deleted socket file. This fails while its directory is missing.
                    with suppress(OSError):
                        old = fd
                        fd = self._listen()
                        os.close(old)
                        self._inspector.reopen()
                self._report_progress()
                parts.CONSOLE.call(progress_bars.mark_streams)
        if parts.HANG_DETECTION.has_failed:
            os.close(fd)  # a refused connection tells the agent that missing reports do not mean a hang

    def _await_request(self, fd: int) -> bool:
        """Take samples until a request arrives. Return False if a progress report is due first."""
        poll = select.poll()
        poll.register(fd, select.POLLIN)
        deadline = time.monotonic() + self._settings["interval_s"]
        while (delay_s := self._waits.delay_s()) < deadline - time.monotonic():
            if poll.poll(delay_s * 1000):
                return True
            parts.STRAGGLERS.call(self._waits.sample)
        return bool(poll.poll(max(0.0, deadline - time.monotonic()) * 1000))

    def _answer(self, connection: socket.socket) -> None:
        with connection, parts.DIAGNOSIS, suppress(OSError, ValueError):
            connection.settimeout(REQUEST_TIMEOUT_S)
            request = channel.receive(connection)
            if request == "state":
                channel.send(connection, self._inspector.state())
            elif request == "sample":
                channel.send(connection, self._inspector.sample())
            elif request == "wait counts":
                channel.send(connection, self._waits.take())
            elif request == "stacks":
                channel.send(connection, [self._inspector.batches_loaded(), self._inspector.thread_stacks()])
            elif request == "import time":
                channel.send(connection, self._imports.seconds.copy() if self._imports else {})
            elif self._imports and not parts.STANDBY.has_failed:  # an incomplete log is not safe to repeat
                imports = self._imports
                channel.send(connection, imports.count if request == "import count" else imports.report())

    def _report_progress(self) -> None:
        """Tell ``agent.hangs.detector`` if a collective has run, or the process group is gone.

        ``collectives`` is True in the first case and False in the second. ``is_state`` alone reports that
        this process is not paused, without counting as progress.
        """
        if self._settings.get("is_exec") and self._send(collectives=False) and self._send(is_state=True):
            del self._settings["is_exec"]
        counters = self._inspector.counters() if self._settings["diagnose"] else []
        if counters != self._counters and self._send(collectives=bool(counters)):
            self._counters = counters

    def _send(self, **fields: bool) -> bool:
        report = json.dumps({"pid": self._pid, **fields})
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            return bool(sender.sendto(f"X_PROCGUARD_PROGRESS={report}".encode(), self._settings["progress"]))
        return False
