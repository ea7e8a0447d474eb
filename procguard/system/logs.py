"""Logging for servers: one line per event, as text or JSON.

A background thread writes the lines, so that a terminal paused with Ctrl-S or an unread pipe cannot block the
server. If the bounded queue is full, lines are dropped, and their count is logged later.

Messages can quote untrusted text, such as replica names, so all styles escape control characters.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import stat
import threading
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import datetime, timezone
from hashlib import sha256
from pathlib import Path
from queue import Full, Queue
from textwrap import indent

from procguard.env import LAUNCH_DIRECTORY, NARRATED
from procguard.errors import StateError
from procguard.system.files import is_at_path, is_stream, open_for_appending, own_descriptor, write_all
from procguard.system.text import printable as printable  # noqa: PLC0414 - re-exported
from procguard.system.text import printable_lines

LINES_WAITING_MAX = 10_000
LOG_FILE_MODE = 0o600
LAST_LINES_S = 1.0
"""How long ``close`` waits for unwritten lines."""

log_prefix = ContextVar("log_prefix", default="")
"""Begins each line of a log with a custom format. A launcher sets it in the threads of a replica group."""


def once_per_console(record: logging.LogRecord) -> bool:
    """A logging filter that drops a warning if another replica or rank on this node has printed it.

    A rank that repeats its own warning, for example after a restart, reports a new event. Only the first line
    is compared, without its durations.

    The processes share one file per warning, to which each appends its name whenever it logs that warning. A
    process prints the warning if it has now logged it more often than any other.
    """
    group = log_prefix.get()
    shares_console = group or NARRATED.read(os.environ)
    directory = LAUNCH_DIRECTORY.read(os.environ) if shares_console else None
    is_debugging = os.environ.get("LOGLEVEL", "").upper() == "DEBUG"
    if not directory or record.levelno != logging.WARNING or is_debugging:
        return True
    text = re.sub(r"(\d+ min )?[\d.]+ m?s\b", "", record.getMessage().partition("\n")[0])
    path = Path(str(directory), f"{sha256(ascii(text).encode()).hexdigest()[:16]}.warning")
    own_name = (group or f"{os.environ.get('REPLICA_GROUP_ID')}/{os.environ.get('RANK')}").encode()
    with contextlib.suppress(OSError):
        if group or stat.S_ISFIFO(os.fstat(2).st_mode):  # a rank's own log file stays complete
            # Appends order the ranks without a lock, which a suspended rank could hold indefinitely.
            with path.open("ab", buffering=0) as file:
                file.write(own_name + b"\n")
                counts = Counter(path.read_bytes()[: file.tell()].splitlines())
            return counts.pop(own_name, 1) > max(counts.values(), default=0)
    return True


class TextLines(logging.Formatter):
    """Plain text with local timestamps: ``2026-11-20 09:56:03.512 WARNING Replica 2 failed ...``."""

    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created).isoformat(" ", "milliseconds")
        line = f"{when} {record.levelname:<7} {printable(record.getMessage())}"
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


class FormattedLines(logging.Formatter):
    """A Python ``logging`` format. A message may have several lines, but no other control characters."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = printable_lines(record.message)
        return indent(super().formatMessage(record), log_prefix.get())


class JsonLines(logging.Formatter):
    """One JSON object per line, with ``ts`` (UTC), ``level``, ``event``, and any nonempty extra fields."""

    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, timezone.utc).replace(tzinfo=None)
        line: dict[str, object] = {
            "ts": when.isoformat("T", "milliseconds") + "Z",
            "level": record.levelname.lower(),
            "event": record.getMessage(),
        }
        fields: dict[str, object] = getattr(record, "fields", {})
        line.update({key: value for key, value in fields.items() if value != ""})
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line)


def _line_start(fd: int) -> bytes:
    """Return the bytes that move past an unterminated line, such as a progress bar, without erasing it."""
    with contextlib.suppress(OSError):
        status = os.fstat(fd)
        if os.isatty(fd) and (columns := os.get_terminal_size(fd).columns):
            # A full row of spaces wraps only if the cursor was not in the first column.
            return b" " * columns + b"\r"
        if stat.S_ISREG(status.st_mode) and status.st_size:
            with open(f"/proc/self/fd/{fd}", "rb") as file:
                file.seek(-1, os.SEEK_END)
                return b"" if file.read(1) == b"\n" else b"\n"
        # A pipe cannot be read back, so ``hook.progress_bars`` marks those to which a worker draws a bar.
        directory = LAUNCH_DIRECTORY.read(os.environ)
        if directory and os.path.exists(f"{directory}/{status.st_ino}.bar"):
            return b"\n"
    return b""


class LineWriter(logging.Handler):
    """Queues lines without blocking, and writes them to a descriptor from a background thread.

    ``log_output`` describes the arguments.
    """

    def __init__(self, fd: int, path: str | None = None, *, shared_after: int | None = None) -> None:
        super().__init__()
        self._fd = fd
        self._shared_after = shared_after
        self._path = Path(path).absolute() if path and not is_stream(path) else None
        self._reopened = contextlib.ExitStack()
        self._lines: Queue[bytes | None] = Queue(LINES_WAITING_MAX)
        self._num_dropped = 0
        self._thread = threading.Thread(target=self._write_all, name="procguard-log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        if self._num_dropped and self._put(self._dropped_lines_record()):
            self._num_dropped = 0
        if not self._put(record):
            self._num_dropped += 1

    def _dropped_lines_record(self) -> logging.LogRecord:
        text = f"Dropped {self._num_dropped} log lines because the log destination was blocked"
        return logging.makeLogRecord({"levelno": logging.WARNING, "levelname": "WARNING", "msg": text})

    def _put(self, record: logging.LogRecord) -> bool:
        try:
            self._lines.put_nowait(self.format(record).encode(errors="backslashreplace") + b"\n")
        except Full:
            return False
        return True

    def close(self) -> None:
        """Flush the queued lines, with a timeout."""
        with contextlib.suppress(Full):
            self._lines.put(None, timeout=LAST_LINES_S)
            self._thread.join(LAST_LINES_S)
        super().close()

    def _write_all(self) -> None:
        for written, line in enumerate(iter(self._lines.get, None)):
            is_shared = self._shared_after is not None and written >= self._shared_after
            with contextlib.suppress(OSError):
                self._reopen_if_rotated()
            with contextlib.suppress(OSError):  # a full disk or closed pipe must not stop the server
                write_all(self._fd, _line_start(self._fd) + line if is_shared else line)
        self._reopened.close()

    def _reopen_if_rotated(self) -> None:
        if self._path is not None and not is_at_path(self._fd, self._path):
            self._fd = open_for_appending(self._path, LOG_FILE_MODE)
            self._reopened.close()
            self._reopened.callback(os.close, self._fd)


@contextlib.contextmanager
def log_output(
    style: str, level: str, fd: int = 2, path: str | None = None, *, shared_after: int | None = None
) -> Iterator[None]:
    """Return a context manager within which ProcGuard's log is written to ``fd``.

    Args:
        style: ``text``, ``json``, or a Python ``logging`` format string.
        path: The file behind ``fd``. It is reopened if it gets deleted or renamed.
        shared_after: The number of lines after which workers may leave a progress bar on ``fd``.
    """
    writer = LineWriter(fd, path, shared_after=shared_after)
    formatters = {"text": TextLines, "json": JsonLines}
    writer.setFormatter(formatters[style]() if style in formatters else FormattedLines(style))
    root = logging.getLogger("procguard")
    previous_level = root.level
    root.addHandler(writer)
    root.setLevel(level.upper())
    try:
        yield
    finally:
        root.setLevel(previous_level)
        root.removeHandler(writer)
        writer.close()


@contextlib.contextmanager
def log_file(path: str | None) -> Iterator[int]:
    """Yield a descriptor for the log file at ``path``, or for stderr if it is None.

    A new file is readable only by its owner, because logs may contain an API token.

    Raises:
        StateError: The file cannot be written.
    """
    if path is None:
        yield 2
        return
    try:
        if own_descriptor(path) is None and Path(path).is_fifo() and os.access(path, os.R_OK):
            fd = os.open(path, os.O_RDWR)  # O_RDWR lets a FIFO's reader attach late or restart
        else:
            fd = open_for_appending(Path(path), LOG_FILE_MODE)
    except OSError as error:
        raise StateError(
            f"logging.file: {path} cannot be written ({error.strerror}); specify a writable file"
        ) from None
    try:
        yield fd
    finally:
        os.close(fd)
