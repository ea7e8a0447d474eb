"""The operations that file systems and object stores have in common."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

ReadInto = Callable[[memoryview, int], int]
"""Reads from an offset of an open file into a buffer. Returns the number of bytes, which is 0 at the end."""


class Entry(NamedTuple):
    name: str
    size: int
    modified: float
    """Unix time, on the clock of the server."""
    version: str
    """Changes whenever the file is written."""


class Storage(Protocol):
    """The files below one location. Names are relative, with ``/`` as the separator.

    Every method can block, and raises ``OSError`` if it fails: ``FileNotFoundError`` for a missing file.
    Directories are created as needed, and a missing one is empty.
    """

    def check(self) -> None:
        """Raise if this process cannot use the storage at all, for example because of its credentials."""

    def names(self, directory: str = "") -> list[str]:
        """Return the names of the files and subdirectories."""

    def entries(self, directory: str, prefix: str = "") -> list[Entry]:
        """Describe the files whose names start with ``prefix``, and such subdirectories on a file system."""

    def read(self, name: str, limit: int) -> bytes:
        """Return a small file, truncated to ``limit`` bytes."""

    def read_range(self, name: str, start: int, limit: int) -> bytes:
        """Return up to ``limit`` bytes from an offset within a file, with one request."""

    def open(self, name: str) -> AbstractContextManager[ReadInto]:
        """Open a file of any size. In a bucket, reads fail once the file is deleted."""

    def put(self, name: str, content: bytes) -> None:
        """Create or replace a small file atomically."""

    def create(self, name: str, content: bytes) -> bool:
        """Create a small file unless it exists. Of several concurrent calls, only one creates it."""

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""

    def identity(self, directory: str) -> int:
        """Return a number that a node-local copy of the directory does not have."""
