"""Stores the lighthouse's lease as numbered files in a job's checkpoint directory.

Taking, renewing and releasing the lease are one operation: create the next number exclusively. All functions
can block on a hung file system.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from procguard.env import Address, parse_address
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.system.files import write_all
from procguard.wire.lease_record import LeaseRecord

LEASE_DIRECTORY = ".procguard-lease"
RECORDS_KEPT = 3
RECORD_BYTES_MAX = 1 << 16
_NAME = re.compile(r"([0-9]{12,17})\.json")


def read_lease(directory: Path) -> LeaseRecord | None:
    """Return the newest record, or None if there is none. Raises ``OSError``.

    A file that is incomplete or damaged still counts. It stands for a renewal of the record before it.
    """
    place = directory / LEASE_DIRECTORY
    numbers = _numbers(place)
    for number in numbers:
        with suppress(FileNotFoundError, ValueError, RecursionError, UsageError):
            with open(_path(place, number), "rb", opener=_open_without_blocking) as file:
                record = msgspec.json.decode(file.read(RECORD_BYTES_MAX) or b"", type=LeaseRecord)
            parse_address(record.address)
            return replace(
                record,
                number=numbers[0],
                is_released=record.is_released and number == numbers[0],
                is_shared=record.is_shared and record.inode == place.stat().st_ino,
            )
    return LeaseRecord(numbers[0]) if numbers else None


def append_lease(directory: Path, record: LeaseRecord) -> LeaseRecord | None:
    """Create ``record`` unless its number is taken, and return the newest record. Raises ``OSError``.

    The caller holds the lease only if the result is its own record. A successful create does not prove that,
    because a number can be created again after it was pruned.
    """
    place = directory / LEASE_DIRECTORY
    place.mkdir(parents=True, exist_ok=True)
    numbers = _numbers(place)
    if not numbers or numbers[0] < record.number:
        content = msgspec.json.encode(replace(record, inode=place.stat().st_ino))
        try:
            descriptor = os.open(_path(place, record.number), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
        except FileExistsError:
            return read_lease(directory)
        try:
            write_all(descriptor, content)
        except OSError:
            _path(place, record.number).unlink()  # or empty files would displace the readable ones
            raise
        finally:
            os.close(descriptor)
        for number in numbers[RECORDS_KEPT - 1 :]:
            with suppress(OSError):
                _path(place, number).unlink()
    return read_lease(directory)


def find_lighthouse(directory: Path) -> Address:
    """Return the address of the lighthouse of the job that uses ``directory``."""
    try:
        record = read_lease(directory)
    except OSError as error:
        raise UsageError(f"--checkpoint-dir: cannot read {str(directory)!r}: {error.strerror}") from None
    if record is None or not record.address:
        raise LighthouseUnreachable(
            f"no lighthouse is recorded in {str(directory)!r}. Check the path. If the job has a separate "
            "lighthouse, use --lighthouse"
        )
    if record.is_released:
        end = record.outcome
        how = f" (outcome: {end.outcome.name.lower()})" if end else ""
        raise LighthouseUnreachable(f"no job is running in {str(directory)!r}: the last one has exited{how}")
    return parse_address(record.address)


def _numbers(place: Path) -> list[int]:
    try:
        names = os.listdir(place)
    except FileNotFoundError:
        return []
    return sorted((int(match[1]) for name in names if (match := _NAME.fullmatch(name))), reverse=True)


def _path(place: Path, number: int) -> Path:
    return place / f"{number:012d}.json"


def _open_without_blocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK)
