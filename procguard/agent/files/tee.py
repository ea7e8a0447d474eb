"""Tails the workers' log files and copies them to the console, with a prefix on each line.

Workers write to their files directly, so a blocked console or a crashed launcher never stalls them. The
console lags slightly behind the files until ``flush_and_close_files`` is called.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, Queue
from typing import BinaryIO

from procguard.process.output.follower import LogFollower, sequential
from procguard.system.files import write_all

INTERVAL_S = 0.05
LINE_BYTES_MAX = 1 << 20
FLUSH_TIMEOUT_S = 5.0
PARTIAL_LINE_S = 0.5
"""How long an unterminated line, such as a progress bar, must stay unchanged before it is shown."""
_LINE_END = re.compile(rb"\r*\n\r*|\r+")
"""A lone carriage return also ends a line, so each update of a progress bar becomes one line."""


@dataclass
class Sink:
    """A destination for lines. If ``filters`` is set, a line must contain one of them to be written."""

    fd: int
    filters: Sequence[bytes] = ()
    is_broken: bool = False

    def write(self, prefix: bytes, lines: Sequence[bytes]) -> None:
        """Write the matching lines. Never raises, so that a closed console does not stop training."""
        wanted = [line for line in lines if not self.filters or any(text in line for text in self.filters)]
        try:
            if not self.is_broken:
                write_all(self.fd, b"".join([b"%s%s\n" % (prefix, line) for line in wanted]))
        except OSError:
            self.is_broken = True


class _Source:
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
        self._newline_pending = False
        """True if the last line was printed without waiting for its newline. That newline is then skipped."""

    def copy(self, *, flush: bool = False) -> None:
        while chunk := self._follower.poll(flush=flush):
            if not (text := chunk.lstrip(b"\r")):
                continue
            *lines, rest = _LINE_END.split(text.removeprefix(b"\n") if self._newline_pending else text)
            self._newline_pending = not text.endswith(b"\n")
            for sink in self._sinks:
                sink.write(self._prefix, [*lines, rest] if rest else lines)


class Tee:
    """Follows all files on one background thread. If the console blocks, flushing and closing time out."""

    def __init__(self) -> None:
        self._requests: Queue[_Source | threading.Event] = Queue()
        """New files for the thread to follow. An ``Event`` is a request to flush and close all files."""
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    def follow(self, path: Path, prefix: str, sinks: Sequence[Sink], *, from_end: bool = False) -> None:
        file = path.open("rb", buffering=0)
        if from_end:
            file.seek(0, os.SEEK_END)
        self.follow_open(file, prefix, sinks)

    def follow_open(self, file: BinaryIO, prefix: str, sinks: Sequence[Sink]) -> None:
        """Follow an open, unbuffered file or nonblocking pipe, and take ownership of it."""
        self._requests.put(_Source(file, prefix.encode(), sinks))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="procguard-tee", daemon=True)
            self._thread.start()

    def flush_and_close_files(self, timeout_s: float = FLUSH_TIMEOUT_S) -> bool:
        """Return False if the flush times out, for example because the console is blocked."""
        if self._thread is None:
            return True
        is_shown = threading.Event()
        self._requests.put(is_shown)
        return is_shown.wait(timeout_s)

    def close(self) -> None:
        self._closing.set()
        if self._thread is not None:
            self._thread.join(FLUSH_TIMEOUT_S)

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
