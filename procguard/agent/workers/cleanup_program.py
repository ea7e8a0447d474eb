"""Removes a launch's temporary directory after the launcher was killed. Uses only the standard library.

Usage: ``python cleanup_program.py DIRECTORY``, with a pipe as stdin that closes when the launcher exits.
Until then, the program recreates the directory if it disappears.
"""

from __future__ import annotations

import select
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

REPAIR_INTERVAL_S = 1.0
SWEEP_DELAYS_S = (0.2, 0.8, 3.0)
"""The launcher's children outlive it briefly, and can create files until they exit."""


def remove(directory: Path) -> None:
    """Remove the directory, except for the logs that the user may need."""
    with suppress(OSError):
        if directory.is_symlink():  # following it would empty another directory
            return
        for entry in directory.iterdir():
            if entry.is_symlink() or not entry.is_dir():
                entry.unlink(missing_ok=True)
            elif not _holds_logs(entry):
                shutil.rmtree(entry, ignore_errors=True)
        directory.rmdir()


def _holds_logs(path: Path) -> bool:
    """Return whether this is a run directory with files of workers, or one that its agent chose to keep."""
    # An agent removes its lock file when it ends, and the whole directory unless the user may need it.
    was_kept = (path / "events.jsonl").exists() and not (path / "agent.lock").exists()
    return was_kept or any(path.glob("attempt_*/*/*"))  # attempt_N/LOCAL_RANK/FILE


def main(directory: Path) -> None:
    while not select.select([sys.stdin], [], [], REPAIR_INTERVAL_S)[0]:
        with suppress(OSError):
            directory.mkdir(0o700)  # a /tmp cleaner may have removed it
    for delay_s in SWEEP_DELAYS_S:
        time.sleep(delay_s)
        remove(directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
