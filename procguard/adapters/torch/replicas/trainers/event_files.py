"""Cleans up stray TensorBoard logs, for the Lightning and Transformers integrations.

All replicas share one log directory, but a replica may log elsewhere until it learns that directory's path.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from glob import escape
from pathlib import Path

SETUP_FILES = {"hparams.yaml", "config.yaml"}
"""What Lightning writes into a log directory before training."""


def remove_own_events(directory: str, job_directory: str, since: float) -> None:
    """Delete this process's TensorBoard event files from ``directory``.

    Also delete ``directory`` if it is not ``job_directory`` and only ``SETUP_FILES`` remain in it.

    Args:
        since: the Unix time at which this run began. Older files are kept, because they may come from an
            earlier container with the same host name and PID.
    """
    path = Path(directory)
    with suppress(OSError):  # the directory may be remote, or another replica may be removing it
        for file in path.glob(f"events.out.tfevents.[0-9]*.{escape(socket.gethostname())}.{os.getpid()}.*"):
            created_at = int(file.name.split(".")[3])
            if created_at >= int(since):
                file.unlink()
        if directory != job_directory and (remaining := set(os.listdir(path))) <= SETUP_FILES:
            for name in remaining:
                (path / name).unlink()
            path.rmdir()
