"""Handles of the processes that tests start. They resemble ``Popen``, but every wait has a deadline."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.harness.waiting import DEADLINE_S, LONG_DEADLINE_S, until

REPOSITORY = Path(__file__).parents[2]
TAIL_CHARACTERS = 3000
LEAK_REPORT = re.compile(r"nanobind: leaked .*\n(.*(nanobind:| - ).*\n)*.*refleaks\.html")
"""Triton prints it at exit if the heap is frozen, as ``quick_start.pth`` does. It would fill half a tail."""
EVENT_START = '{"event": '


def events_in(line):
    """Yield the events in a line, which may also hold the output of other threads or processes.

    With unbuffered output, ``print`` writes its newline separately, so other text can precede the newline.
    """
    end = 0
    while (start := line.find(EVENT_START, end)) >= 0:
        try:
            event, end = json.JSONDecoder().raw_decode(line, start)
        except json.JSONDecodeError:
            end = start + 1  # not JSON, such as the script's source in a traceback
        else:
            yield event


class Process:
    """A process whose output goes to the file ``log``. ``handle`` has a ``pid`` and ``poll()``."""

    stop_signal = signal.SIGKILL
    """The signal with which ``close`` ends the process."""

    def __init__(self, handle, log):
        self._handle, self.log, self.pid = handle, Path(log), handle.pid
        self._events, self._parsed_bytes = [], 0

    def poll(self):
        return self._handle.poll()

    @property
    def returncode(self):
        return self.poll()

    @property
    def output(self):
        """All of stdout and stderr so far."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    @property
    def events(self):
        """The JSON objects that the process has printed, with "event" as their first key."""
        with suppress(FileNotFoundError), self.log.open("rb") as log:
            log.seek(self._parsed_bytes)
            lines, end, _ = log.read().rpartition(b"\n")
            self._parsed_bytes += len(lines + end)
            for line in lines.decode(errors="replace").split("\n"):
                self._events += events_in(line)
        return self._events

    def events_of(self, event, **fields):
        """Return the events of this kind whose fields match ``fields``."""
        return [each for each in self.events if each["event"] == event and fields.items() <= each.items()]

    def tail(self):
        text = LEAK_REPORT.sub("", self.output)[-TAIL_CHARACTERS:]
        return f"--- {self.log.name} (pid {self.pid}, exit code {self.poll()})\n{text}"

    # --- Waiting ---

    def wait(self, timeout=LONG_DEADLINE_S):
        until(lambda: self.poll() is not None, lambda: f"the process exits\n{self.tail()}", timeout)
        return self.poll()

    def expect(self, pattern, timeout=LONG_DEADLINE_S):
        """Wait for ``pattern`` in the output, and return the match. Fail if the process exits first."""
        until(
            lambda: re.search(pattern, self.output) or self.poll() is not None,
            lambda: f"the output has {pattern!r}\n{self.tail()}",
            timeout,
        )
        if self.poll() is not None:
            self.wait()  # for the rest of its output
        match = re.search(pattern, self.output)
        assert match, f"the process exited without printing {pattern!r}\n{self.tail()}"
        return match

    def finish(self):
        """Wait until the process has exited with 0, and return its output."""
        assert self.wait() == 0, self.tail()
        return self.output

    # --- Faults ---

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)

    def family(self):
        """Return this process and its descendants, which are a whole node if this is a launcher."""
        return [process := psutil.Process(self.pid), *process.children(recursive=True)]

    def lose(self):
        """Kill the family, without giving any member the time to notice another's exit."""
        suspended = []
        # A member may start another process before it is suspended, as a launcher does during a restart.
        while running := [process for process in self.family() if process not in suspended]:
            send_to_all(running, signal.SIGSTOP)
            suspended += running
        send_to_all(suspended, signal.SIGKILL)
        self.wait()

    @contextmanager
    def frozen(self):
        """Suspend the family during the block."""
        send_to_all(family := self.family(), signal.SIGSTOP)
        try:
            yield
        finally:
            send_to_all(family, signal.SIGCONT)

    def close(self):
        self.send_signal(self.stop_signal)
        self.send_signal(signal.SIGCONT)
        self.wait()


def send_to_all(processes, *signals):
    for number in signals:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


class Subprocess(Process):
    """A child of the test process. Besides ``log``, its streams are available one by one."""

    def __init__(self, command, log=os.devnull, **options):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        popen = subprocess.Popen([str(word) for word in command], bufsize=0, **pipes, **options)
        super().__init__(popen, log)
        self.stdin, self.stdout, self.stderr = (
            popen.stdin,
            Stream(popen.stdout, log),
            Stream(popen.stderr, log),
        )

    def wait(self, timeout=LONG_DEADLINE_S):
        """Also wait for what the process wrote, but not for its descendants, which may hold the pipes."""
        code = super().wait(timeout)
        for stream in (self.stdout, self.stderr):
            stream.copy()
        return code

    def communicate(self, timeout=LONG_DEADLINE_S):
        """Wait until all processes have closed the pipes, and return the unread stdout and stderr."""
        self.stdin.close()
        self.wait(timeout)
        return self.stdout.read(), self.stderr.read()

    def close(self):
        try:
            super().close()
        finally:
            for stream in (self.stdin, self.stdout, self.stderr):
                stream.close()


class Stream:
    """The text from a pipe. A thread copies it to ``log`` as it arrives, so that the writer never blocks."""

    def __init__(self, pipe, log):
        os.set_blocking(pipe.fileno(), False)
        self._pipe, self._log, self._copying = pipe, log, threading.Lock()
        self._received, self._read_bytes, self._has_ended = bytearray(), 0, False
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def _follow(self):
        poller = select.poll()
        poller.register(self._pipe, select.POLLIN)
        while not self._has_ended:
            poller.poll(100)
            self.copy()

    def copy(self):
        """Copy what the pipe holds now."""
        with self._copying:
            while not self._has_ended and (chunk := self._pipe.read(1 << 16)) is not None:
                with open(self._log, "ab") as log:
                    log.write(chunk)
                self._received += chunk
                self._has_ended = not chunk

    @property
    def text(self):
        """Everything so far, whether or not it has been read."""
        return self._received.decode(errors="replace")

    def readline(self, timeout=LONG_DEADLINE_S):
        """Return the next unread line, or an empty string at the end of the stream."""

        def end_of_line():
            return self._received.find(b"\n", self._read_bytes) + 1

        until(lambda: self._has_ended or end_of_line(), lambda: f"a line follows\n{self.text}", timeout)
        return self._take(end_of_line() or len(self._received))

    def __iter__(self):
        return iter(self.readline, "")

    def read(self):
        """Wait for the end of the stream, and return its unread part."""
        until(lambda: self._has_ended, lambda: f"all writers close the pipe\n{self.text}", DEADLINE_S)
        return self._take(len(self._received))

    def _take(self, end):
        start, self._read_bytes = self._read_bytes, end
        return self._received[start:end].decode(errors="replace")

    def close(self):
        with self._copying:
            self._has_ended = True
        self._thread.join()
        self._pipe.close()
