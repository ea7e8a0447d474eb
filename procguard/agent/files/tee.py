"""``Tee``: shows on the console what workers write into files, each line with a prefix.

A worker writes into its file by itself, so a console that nobody reads, or an agent that dies, never holds it
up. What is shown follows a moment later; all of it has been when ``end_all`` returns, unless the console is
stuck.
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
"""A progress bar writes a lone carriage return: each of its states is a line."""


@dataclass
class Sink:
    """A descriptor that gets lines: those that hold one of these texts, or all. ``is_gone``: its reader
    is."""

    fd: int
    filters: Sequence[bytes] = ()
    is_gone: bool = False

    def write(self, prefix: bytes, lines: Sequence[bytes]) -> None:
        """Never raises: who closes the console goes on training."""
        wanted = [line for line in lines if not self.filters or any(text in line for text in self.filters)]
        rest = memoryview(b"".join([b"%s%s\n" % (prefix, line) for line in wanted]))
        try:
            while rest and not self.is_gone:
                try:
                    rest = rest[os.write(self.fd, rest) :]
                except BlockingIOError:  # whoever shares the terminal made it non-blocking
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
        """Show what has come; whether there may be more."""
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
    """One thread for all files, from the first one on. A console that is stuck holds up nobody else."""

    def __init__(self) -> None:
        self._told: SimpleQueue[_Followed | threading.Event] = SimpleQueue()
        """Files to follow. An event: nobody writes into those before it any more."""
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None

    def follow(self, path: Path, prefix: str, sinks: Sequence[Sink], *, from_end: bool = False) -> None:
        """Show what is written into this file, which exists."""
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
        """Nobody writes any more: show the rest, and let go of the files. False: not in time."""
        if self._thread is None:
            return True
        is_shown = threading.Event()
        self._told.put(is_shown)
        return is_shown.wait(timeout_s)

    def close(self) -> None:
        """End the thread."""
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
