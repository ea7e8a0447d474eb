"""``Tee``: copies the workers' log files to the console, with a prefix on each line.

Workers write to their files directly, so a blocked console or a crashed agent never stalls them. The console
output follows with a short delay. It is complete when ``end_all`` returns, unless the console is blocked.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import BinaryIO

from procguard.process.output.follower import LogFollower, sequential
from procguard.system.files import write_all

INTERVAL_S = 0.05
LINE_BYTES_MAX = 1 << 20
LAST_LINES_S = 5.0
"""How long to wait for the remaining output to be copied when the files are closed."""
PARTIAL_LINE_S = 0.5
"""How long an unterminated line, such as a progress bar, must stay unchanged before it is shown."""
_LINE_END = re.compile(rb"\r*\n\r*|\r+")
"""A lone carriage return also ends a line, so each update of a progress bar becomes one line."""


@dataclass
class Sink:
    """A file descriptor to which lines are copied.

    If ``filters`` is not empty, only lines that contain one of its strings are copied. ``is_gone`` is set
    once a write has failed.
    """

    fd: int
    filters: Sequence[bytes] = ()
    is_gone: bool = False

    def write(self, prefix: bytes, lines: Sequence[bytes]) -> None:
        """Write the matching lines. This never raises, so that closing the console does not stop training."""
        wanted = [line for line in lines if not self.filters or any(text in line for text in self.filters)]
        try:
            if not self.is_gone:
                write_all(self.fd, b"".join([b"%s%s\n" % (prefix, line) for line in wanted]))
        except OSError:
            self.is_gone = True


class _Source:
    """One followed file or pipe, and the sinks of its lines."""

    def __init__(self, file: BinaryIO, prefix: bytes, sinks: Sequence[Sink]) -> None:
        self.file, self._prefix, self._sinks = file, prefix, sinks
        self._follower = LogFollower(
            file,
            sequential(file.read),
            LINE_BYTES_MAX,
            hold_s=PARTIAL_LINE_S,
            renew_hold=True,
            line_ends=b"\r\n",
        )
        self._owes_newline = False
        """Whether the last line was shown before its line feed arrived."""

    def copy(self, *, flush: bool = False) -> None:
        """Copy the new lines to the sinks."""
        while chunk := self._follower.poll(flush=flush):
            if not (text := chunk.lstrip(b"\r")):
                continue
            *lines, rest = _LINE_END.split(text.removeprefix(b"\n") if self._owes_newline else text)
            self._owes_newline = not text.endswith(b"\n")
            for sink in self._sinks:
                sink.write(self._prefix, [*lines, rest] if rest else lines)


class Tee:
    """Follows all files on one thread, started on first use. A blocked console stalls only that thread."""

    def __init__(self) -> None:
        self._requests: SimpleQueue[_Source | threading.Event] = SimpleQueue()
        """Files to follow. A queued ``Event`` makes the thread flush and close all followed files."""
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    def follow(self, path: Path, prefix: str, sinks: Sequence[Sink], *, from_end: bool = False) -> None:
        """Follow an existing file."""
        file = path.open("rb", buffering=0)
        if from_end:
            file.seek(0, os.SEEK_END)
        self.follow_open(file, prefix, sinks)

    def follow_open(self, file: BinaryIO, prefix: str, sinks: Sequence[Sink]) -> None:
        """Follow an open unbuffered file or nonblocking pipe. ``end_all`` closes it."""
        self._requests.put(_Source(file, prefix.encode(), sinks))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="procguard-tee", daemon=True)
            self._thread.start()

    def end_all(self, timeout_s: float = LAST_LINES_S) -> bool:
        """Show the remaining output and close the files. Return False on timeout."""
        if self._thread is None:
            return True
        is_shown = threading.Event()
        self._requests.put(is_shown)
        return is_shown.wait(timeout_s)

    def close(self) -> None:
        """Stop the thread."""
        self._closing.set()
        if self._thread is not None:
            self._thread.join(LAST_LINES_S)

    def _run(self) -> None:
        sources: list[_Source] = []
        while not self._closing.is_set():
            with contextlib.suppress(Empty):
                request = self._requests.get(timeout=INTERVAL_S)
                if isinstance(request, _Source):
                    sources.append(request)
                else:
                    for source in sources:
                        with contextlib.suppress(OSError), source.file:
                            source.copy(flush=True)
                    sources.clear()
                    request.set()
            for source in sources:
                with contextlib.suppress(OSError):
                    source.copy()
