"""A small file system that can be kept full. Needs root."""

from __future__ import annotations

import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

REFILL_S = 0.005


@contextmanager
def mounted(path: Path) -> Iterator[None]:
    """Mount the file system at ``path``. Its files remain there afterward."""
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "nemesis", path], check=True)
    try:
        yield
        copy = shutil.copytree(path, path.with_suffix(".copy"))
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)
    copy.replace(path)


@contextmanager
def kept_full(path: Path) -> Iterator[None]:
    """Take all free blocks, and each one that becomes free, as another user's job would."""
    filler, is_done = path / "filler", threading.Event()

    def fill() -> None:
        with suppress(OSError), filler.open("ab", buffering=0) as file:
            while file.write(bytes(1 << 16)):
                pass

    def refill() -> None:
        while not is_done.wait(REFILL_S):
            fill()

    fill()
    assert shutil.disk_usage(path).free < 1 << 20, f"cannot fill {path}"
    (thread := threading.Thread(target=refill)).start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
        filler.unlink()
