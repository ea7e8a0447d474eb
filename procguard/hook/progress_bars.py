"""Tells the launcher on which streams this worker draws tqdm bars. See ``system.logs``.

A bar leaves its line unfinished, so the launcher begins a new line before it logs to that stream.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress


def mark_streams() -> None:
    """Create a file named after the inode of each stream that has a bar. Call this periodically."""
    # The script's threads can change the bars at any time, and a bar can write to any object.
    with suppress(Exception):
        directory = os.environ["PROCGUARD_LAUNCH_DIRECTORY"]
        for bar in list(sys.modules["tqdm.std"].tqdm._instances):
            with suppress(Exception):
                path = f"{directory}/{os.fstat(bar.fp.fileno()).st_ino}.bar"
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
