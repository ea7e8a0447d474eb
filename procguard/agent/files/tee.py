"""``Tee``: copies the workers' log files to the console, with a prefix on each line.

Workers write to their files directly, so a blocked console or a crashed agent never stalls them. The console
output follows with a short delay. It is complete when ``end_all`` returns, unless the console is blocked.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import select
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import BinaryIO

_log = logging.getLogger(__name__)

INTERVAL_S = 0.05
CHUNK_BYTES = 1 << 20
LINE_BYTES_MAX = 64 << 10
LAST_LINES_S = 5.0
PARTIAL_LINE_S = 0.5
"""An unterminated line, such as a progress bar or a prompt, is shown once it has not grown for this long."""
_LINE_END = re.compile(rb"\r*\n\r*|\r+")
"""A lone carriage return also ends a line, so each update of a progress bar becomes one line."""


@dataclass
class Sink:
    """A descriptor that receives the lines that contain any of ``filters``, or all lines without filters.

    ``is_gone`` is set once a write has failed.
    """

    fd: int
    filters: Sequence[bytes] = ()
    is_gone: bool = False

    def write(self, prefix: bytes, lines: Sequence[bytes]) -> None:
        """Write the matching lines. This never raises, so that closing the console does not stop training."""
        wanted = [line for line in lines if not self.filters or any(text in line for text in self.filters)]
        rest = memoryview(b"".join([b"%s%s\n" % (prefix, line) for line in wanted]))
        try:
            while rest and not self.is_gone:
                try:
                    rest = rest[os.write(self.fd, rest) :]
                except BlockingIOError:  # another process made the terminal non-blocking
                    select.select((), (self.fd,), ())
        except OSError:
            self.is_gone = True


@dataclass
class _Followed:
    file: BinaryIO
    prefix: bytes
    sinks: Sequence[Sink]
    unfinished: bytes = field(default=b"")
    grown_at: float = 0.0
    was_flushed: bool = False
    """The last line was shown before its terminator arrived."""

    def copy(self, *, to_the_end: bool) -> bool:
        """Copy newly written lines to the sinks, and return whether there may be more."""
        chunk = self.file.read(CHUNK_BYTES) or b""  # an empty pipe returns None
        text = self.unfinished + chunk
        if chunk:
            self.grown_at = time.monotonic()
        text = text.lstrip(b"\r")
        if text and self.was_flushed:
            text, self.was_flushed = text.removeprefix(b"\n"), False
        *lines, self.unfinished = _LINE_END.split(text)
        self.was_flushed |= text.endswith(b"\r")  # its line feed may still come
        is_idle = not chunk and (to_the_end or time.monotonic() - self.grown_at > PARTIAL_LINE_S)
        if self.unfinished and (is_idle or len(self.unfinished) > LINE_BYTES_MAX):
            lines.append(self.unfinished)
            self.unfinished, self.was_flushed = b"", True
        for sink in self.sinks if lines else ():
            sink.write(self.prefix, lines)
        return bool(chunk)


class Tee:
    """Follows all files on one thread, started on first use. A blocked console stalls only that thread."""

    def __init__(self) -> None:
        self._told: SimpleQueue[_Followed | threading.Event] = SimpleQueue()
        """Files to follow. An event means that all files before it are complete."""
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None

    def follow(self, path: Path, prefix: str, sinks: Sequence[Sink], *, from_end: bool = False) -> None:
        """Follow an existing file."""
        file = path.open("rb", buffering=0)
        if from_end:
            file.seek(0, os.SEEK_END)
        self.follow_open(file, prefix, sinks)

    def follow_open(self, file: BinaryIO, prefix: str, sinks: Sequence[Sink]) -> None:
        """Show an unbuffered file or a nonblocking pipe, and close it at the end."""
        self._told.put(_Followed(file, prefix.encode(), sinks))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="procguard-tee", daemon=True)
            self._thread.start()

    def end_all(self, timeout_s: float = LAST_LINES_S) -> bool:
        """Show the remaining output and close the files. Return False on timeout."""
        if self._thread is None:
            return True
        is_shown = threading.Event()
        self._told.put(is_shown)
        return is_shown.wait(timeout_s)

    def close(self) -> None:
        """Stop the thread."""
        self._ending.set()
        if self._thread is not None:
            self._thread.join(LAST_LINES_S)

    def _run(self) -> None:
        followed: list[_Followed] = []
        while not self._ending.is_set():
            with contextlib.suppress(Empty):
                told = self._told.get(timeout=INTERVAL_S)
                if isinstance(told, _Followed):
                    followed.append(told)
                else:
                    _show_rest(followed)
                    followed.clear()
                    told.set()
            for one in followed:
                with contextlib.suppress(OSError):
                    while one.copy(to_the_end=False):
                        pass


def _show_rest(followed: Sequence[_Followed]) -> None:
    for one in followed:
        with contextlib.suppress(OSError), one.file:
            while one.copy(to_the_end=True):
                pass
