"""Tails the workers' log files and copies them to the console, with a prefix on each line.

Workers write to their files directly, so a blocked console or a crashed launcher never stalls them. The
console lags slightly behind the files until ``flush_and_close_files`` is called.

Lines that match ``duplicate_stdout_filters`` or ``duplicate_stderr_filters`` are also copied to separate
filtered logs, as in torchrun.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, Queue
from string import Template
from typing import BinaryIO

from procguard.agent.link import STDERR_FD, STDOUT_FD
from procguard.agent.spec import Worker, WorkerSpec
from procguard.agent.workers.logs import WorkerFiles
from procguard.containment.essential import essential_threads
from procguard.process.output.follower import LogFollower, sequential
from procguard.system.files import write_all

PREFIX = "[${role_name}${local_rank}]:"
FILTERED_LOG_NAMES = {STDOUT_FD: "filtered_stdout.log", STDERR_FD: "filtered_stderr.log"}
INTERVAL_S = 0.05
LINE_BYTES_MAX = 1 << 20
FLUSH_TIMEOUT_S = 5.0
PARTIAL_LINE_S = 0.5
"""How long an unterminated line, such as a progress bar, must stay unchanged before it is shown."""
_LINE_END = re.compile(rb"\r*\n\r*|\r+")
"""A lone carriage return also ends a line, so each update of a progress bar becomes one line."""


class WorkerOutput:
    """Shows the output of one group's workers.

    Args:
        prefix: the line prefix. May contain ``${role_name}``, ``${rank}``, ``${local_rank}`` and
            ``${hostname}``.
        streams: the file descriptors that stand for stdout and stderr.
    """

    def __init__(
        self, spec: WorkerSpec, prefix: str | None, hostname: str, streams: Mapping[int, int]
    ) -> None:
        self._role = spec.role
        self._hostname = hostname
        self._streams = streams
        self._prefix = Template(prefix or PREFIX)
        self._filters = {
            STDOUT_FD: [text.encode() for text in spec.duplicate_stdout_filters or ()],
            STDERR_FD: [text.encode() for text in spec.duplicate_stderr_filters or ()],
        }
        self._tee = Tee()
        self._filtered_log_fds: dict[Path, int] = {}

    def show(
        self, workers: Sequence[Worker], files: Sequence[WorkerFiles], *, from_end: bool = False
    ) -> None:
        """Start tailing the workers' log files. ``from_end`` skips existing content. Raises ``OSError``."""
        for worker, own in zip(workers, files, strict=True):
            prefix = self._prefix.safe_substitute(
                role_name=self._role,
                rank=worker.global_rank,
                local_rank=worker.local_rank,
                hostname=self._hostname,
            )
            for stream, path in own.tee_files.items():
                sinks = [Sink(self._streams[stream])]
                if filters := self._filters[stream]:
                    log = own.filtered.get(stream) or path.parents[1] / FILTERED_LOG_NAMES[stream]
                    sinks.append(Sink(self._open_filtered_log(log), filters))
                self._tee.follow(path, prefix, sinks, from_end=from_end)

    def end_round(self) -> None:
        """Flush the remaining output. Call this after the current workers have exited."""
        is_shown = self._tee.flush_and_close_files()
        # If the flush timed out, leave the filtered logs open: the background thread may still write to them.
        if is_shown:
            for fd in self._filtered_log_fds.values():
                os.close(fd)
        self._filtered_log_fds.clear()

    def close(self) -> None:
        self._tee.close()

    def _open_filtered_log(self, path: Path) -> int:
        if path not in self._filtered_log_fds:
            self._filtered_log_fds[path] = os.open(
                path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644
            )
        return self._filtered_log_fds[path]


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
        self.file = file
        self._prefix = prefix
        self._sinks = sinks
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
            self._thread = essential_threads.thread("procguard-tee", self._run)
            self._thread.start()

    def flush_and_close_files(self, timeout_s: float = FLUSH_TIMEOUT_S) -> bool:
        """Copy the rest of each file, and stop following it.

        Return False if the flush times out, for example because the console is blocked.
        """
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
