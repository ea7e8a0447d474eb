"""Measures a checkpoint directory, in a subdirectory that it removes afterward."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from uuid import uuid4

from procguard.selftest.results import Row
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.local import LocalStorage
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.files import opened

FILE_MIB = 16
FILES_MAX = 16
WRITE_S_MAX = 5.0
RETRY_S = 5.0
CONTENDERS = 8


def check_storage(directory: Location) -> list[Row]:
    location = directory / f"procguard-selftest-{uuid4().hex[:8]}"
    storage = storage_at(location, RETRY_S)
    rows = []
    ancestors = [location, *location.parents] if isinstance(location, Path) else []
    created = [ancestor for ancestor in ancestors if not os.path.lexists(ancestor)]
    try:
        for name, check in (("transfer", _transfer), ("lease", _contend)):
            try:
                rows.append(Row("storage", name, "ok", check(storage)))
            except OSError as error:
                rows.append(Row("storage", name, "failed", str(error)))
    finally:
        with suppress(OSError):
            for name in storage.names():
                storage.delete(name)
            for path in created:
                path.rmdir()
    return rows


def _transfer(storage: Storage) -> str:
    content = os.urandom(FILE_MIB << 20)
    files = 0
    began_at = time.monotonic()
    while files < FILES_MAX and time.monotonic() - began_at < WRITE_S_MAX:
        storage.put(str(files), content)
        if isinstance(storage, LocalStorage):  # measure the storage, not the page cache
            with opened(storage.path / str(files), os.O_RDONLY) as descriptor:
                os.fsync(descriptor)
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        files += 1
    written_at = time.monotonic()
    if any(storage.read(str(number), len(content)) != content for number in range(files)):
        raise OSError("a file was read back with different content")
    write_s = written_at - began_at
    read_s = time.monotonic() - written_at
    return f"write {files * FILE_MIB / write_s:.0f} MiB/s, read {files * FILE_MIB / read_s:.0f} MiB/s"


def _contend(storage: Storage) -> str:
    """Check that exactly one of several concurrent attempts creates a file.

    Launchers take the lighthouse's lease by creating a file, which only one of them may achieve.
    """
    contents = [bytes([number]) for number in range(CONTENDERS)]
    with ThreadPoolExecutor(CONTENDERS) as pool:
        created = list(pool.map(partial(storage.create, "lease"), contents))
    if sum(created) != 1:
        raise OSError(f"{sum(created)} of {CONTENDERS} exclusive creates of one file succeeded, expected 1")
    if "lease" not in storage.names() or storage.read("lease", 1) != contents[created.index(True)]:
        raise OSError("a new file is not visible immediately")
    return "creating a file is exclusive and immediately visible"
