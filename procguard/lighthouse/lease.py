"""Stores the lighthouse's lease as numbered files in a job's checkpoint directory.

Taking, renewing and releasing the lease are one operation: create the next number exclusively. All functions
can block on a hung file system or an unreachable bucket.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from procguard.env import Address, parse_address
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.local import NotRegularFile
from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.decoding import resolved
from procguard.wire.lease_record import LeaseRecord

LEASE_DIRECTORY = ".procguard-lease"
RECORDS_KEPT = 3
RETRY_S = 5.0
RECORD_BYTES_MAX = 1 << 16
_NAME = re.compile(r"([0-9]{12,17})\.json")


def read_lease(directory: Location) -> LeaseRecord | None:
    """Return the newest record, or None if there is none. Raises ``OSError``.

    A file that is incomplete or damaged still counts. It stands for a renewal of the record before it.
    """
    storage = storage_at(directory, RETRY_S)
    numbers = _numbers(storage)
    for number in numbers:
        with suppress(FileNotFoundError, NotRegularFile, ValueError, RecursionError, UsageError):
            record = msgspec.json.decode(
                storage.read(_name(number), RECORD_BYTES_MAX), type=resolved(LeaseRecord)
            )
            parse_address(record.address)
            return replace(
                record,
                number=numbers[0],
                is_released=record.is_released and number == numbers[0],
                is_shared=record.is_shared and record.inode == storage.identity(LEASE_DIRECTORY),
            )
    return LeaseRecord(numbers[0]) if numbers else None


def append_lease(directory: Location, record: LeaseRecord) -> LeaseRecord | None:
    """Create ``record`` unless its number is taken, and return the newest record. Raises ``OSError``.

    The caller holds the lease only if the result is its own record. A successful create does not prove that,
    because a number can be created again after it was pruned.
    """
    storage = storage_at(directory, RETRY_S)
    if isinstance(directory, Path):
        (directory / LEASE_DIRECTORY).mkdir(parents=True, exist_ok=True)
    numbers = _numbers(storage)
    if not numbers or numbers[0] < record.number:
        content = msgspec.json.encode(replace(record, inode=storage.identity(LEASE_DIRECTORY)))
        if storage.create(_name(record.number), content):
            for number in numbers[RECORDS_KEPT - 1 :]:
                with suppress(OSError):
                    storage.delete(_name(number))
    return read_lease(directory)


def find_lighthouse(directory: Location) -> Address:
    """Return the address of the lighthouse of the job that uses ``directory``."""
    try:
        record = read_lease(directory)
    except OSError as error:
        raise UsageError(
            f"--checkpoint-dir: cannot read {str(directory)!r}: {error.strerror or error}"
        ) from None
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


def _numbers(storage: Storage) -> list[int]:
    matches = map(_NAME.fullmatch, storage.names(LEASE_DIRECTORY))
    return sorted((int(match[1]) for match in matches if match), reverse=True)


def _name(number: int) -> str:
    return f"{LEASE_DIRECTORY}/{number:012d}.json"
