"""Keeps one record per launch in the checkpoint directory. Storage calls can block, and raise ``OSError``.

Writes alternate between two files, so one is intact even if a host loses power before it has flushed a write.
"""

from __future__ import annotations

import re
from contextlib import suppress
from uuid import uuid4

import msgspec

from procguard.report.record import VERSION, LaunchRecord
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.local import NotRegularFile
from procguard.system.decoding import resolved

REPORT_DIRECTORY = ".procguard-report"
PAGE_NAME = "report.html"
PAGE_TITLE = "<title>ProcGuard report</title>"
LAUNCHES_MAX = 500
RECORD_BYTES_MAX = 1 << 25
RETRY_S = 5.0  # how long the report's writers retry a request to a bucket
_FILE = re.compile(r"([0-9]{9}-[0-9a-f]{8})\.[01]\.json")


def launch_names(storage: Storage) -> list[str]:
    """Return the names of the stored launches, oldest first."""
    return sorted({match[1] for match in map(_FILE.fullmatch, storage.names(REPORT_DIRECTORY)) if match})


def next_name(names: list[str], suffix: str = "") -> str:
    number = int(names[-1].partition("-")[0]) if names else 0
    return f"{number + 1:09d}-{suffix or uuid4().hex[:8]}"


def read_launch(storage: Storage, name: str) -> LaunchRecord | None:
    """Return the newest intact copy, or None if both are damaged or in a newer format."""
    copies = []
    for slot in (0, 1):
        with suppress(FileNotFoundError, NotRegularFile, ValueError, msgspec.DecodeError, RecursionError):
            content = storage.read(_file(name, slot), RECORD_BYTES_MAX)
            copies.append(msgspec.json.decode(content, type=resolved(LaunchRecord)))
    usable = [copy for copy in copies if copy.version == VERSION and copy.feeds]
    return max(usable, key=lambda record: record.serial, default=None)


def newest_launch(storage: Storage) -> tuple[str, LaunchRecord | None]:
    name = max(launch_names(storage), default="")
    return name, read_launch(storage, name) if name else None


def write_launch(storage: Storage, name: str, record: LaunchRecord) -> None:
    storage.put(_file(name, record.serial % 2), msgspec.json.encode(record))


def mark_rewound(storage: Storage) -> None:
    """Record that the next launch repeats steps on purpose, back to the last launch that has trained."""
    for name in reversed(launch_names(storage)):
        if (record := read_launch(storage, name)) is not None:
            record.is_rewound = True
            record.serial += 1
            write_launch(storage, name, record)
            if record.first_commit_at is not None:
                return


def page_name(storage: Storage) -> str:
    """Return a name for the page that does not replace the script's own ``report.html``."""
    try:
        is_free = PAGE_TITLE.encode() in storage.read(PAGE_NAME, 4096)
    except (FileNotFoundError, NotRegularFile) as error:
        is_free = not isinstance(error, NotRegularFile)
    return PAGE_NAME if is_free else f"procguard-{PAGE_NAME}"


def prune(storage: Storage) -> None:
    """Delete the oldest launches, and what their interrupted writes have left."""
    if old := tuple(launch_names(storage)[:-LAUNCHES_MAX]):
        for name in storage.names(REPORT_DIRECTORY):
            if name.startswith(old):
                storage.delete(f"{REPORT_DIRECTORY}/{name}")


def _file(name: str, slot: int) -> str:
    return f"{REPORT_DIRECTORY}/{name}.{slot}.json"
