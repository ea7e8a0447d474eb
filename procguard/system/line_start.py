"""Finds out how to begin a line on a stream that other processes may have left in the middle of one."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from procguard.env import LAUNCH_DIRECTORY


def line_start(fd: int) -> bytes:
    """Return the bytes that move past an unterminated line, such as a progress bar, without erasing it."""
    with suppress(OSError):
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
