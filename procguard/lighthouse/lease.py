"""Stores the lighthouse's lease as numbered files in a job's checkpoint directory.

The *lease* is the right of one launcher (a node's ``procguard-run``) to host the job's lighthouse. Its newest
record names the holder and its address, so other launchers and commands find the lighthouse there.

Taking, renewing and releasing the lease are one operation: create the next number exclusively. All functions
can block on a hung file system or an unreachable bucket.

On a full file system, a launcher writes its record into a file that it has reserved.

A bucket with versioning lists ever more slowly, because it must skip each deleted record. Readers there probe
for the newest number instead, beginning at one that they know or at the *hint*, which names a recent record.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from procguard.env import Address, parse_address
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.snapshots.storage.failures import NO_SPACE
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.local import LocalStorage, NotRegularFile
from procguard.snapshots.storage.locations import BucketUrl, Location, storage_at
from procguard.system.decoding import resolved
from procguard.wire.lease_record import LEASE_DIRECTORY, LeaseRecord

RECORDS_KEPT = 3
HINT_INTERVAL = 300
"""The number of records between two writes of the hint, each of which leaves a version of that object."""
OBJECTS_KEPT = HINT_INTERVAL + 10
RETRY_S = 5.0
RECORD_BYTES_MAX = 1 << 16
RESERVE_BYTES = 8192
_HINT = f"{LEASE_DIRECTORY}/recent"
_RESERVES = f"{LEASE_DIRECTORY}/reserved"
_NAME = re.compile(r"([0-9]{12,17})\.json")


def read_lease(directory: Location, known: int = 0) -> LeaseRecord | None:
    """Return the newest record, or None if there is none. Raises ``OSError``.

    A file that is incomplete or damaged still counts. It stands for a renewal of the record before it.

    Args:
        known: the number of a record that the caller has seen, which shortens the search in a bucket.
    """
    storage = storage_at(directory, RETRY_S)
    if isinstance(directory, BucketUrl):
        return _newest(storage, _probe(storage, known, _read_hint(storage)))
    return _newest(storage, _list(storage))


def append_lease(directory: Location, record: LeaseRecord) -> LeaseRecord | None:
    """Create ``record`` unless its number is taken, and return the newest record. Raises ``OSError``.

    The caller holds the lease only if the result is its own record. A successful create does not prove that,
    because a number can be created again after it was pruned.
    """
    storage = storage_at(directory, RETRY_S)
    if isinstance(directory, BucketUrl):
        return _append_object(storage, record)
    if isinstance(directory, Path):
        (directory / LEASE_DIRECTORY).mkdir(parents=True, exist_ok=True)
    numbers = _list(storage)
    if (not numbers or numbers[0] < record.number) and _create_file(storage, record):
        for number in numbers[RECORDS_KEPT - 1 :]:
            with suppress(OSError):
                storage.delete(_name(number))
    return read_lease(directory)


def reserve_space(directory: Location, token: str) -> None:
    """Make sure that the launcher ``token`` can write records even if the file system fills up."""
    if isinstance(directory, Path):
        with suppress(OSError):
            # Not zeros, for which some file systems allocate no blocks.
            LocalStorage(directory).create(f"{_RESERVES}/{token}", b" " * RESERVE_BYTES)


def free_space(directory: Location, token: str | None) -> None:
    """Undo ``reserve_space``. If ``token`` is None, do so for all launchers, including lost ones."""
    if isinstance(directory, Path):
        storage = LocalStorage(directory)
        with suppress(OSError):
            for name in storage.names(_RESERVES) if token is None else [token]:
                storage.delete(f"{_RESERVES}/{name}")


def find_lighthouse(directory: Location) -> Address:
    """Return the address of the lighthouse of the job that uses ``directory``."""
    return parse_address(find_lease(directory).address)


def find_lease(directory: Location) -> LeaseRecord:
    """Return the newest record. Raises ``LighthouseUnreachable`` unless it has a holder."""
    try:
        record = read_lease(directory)
    except OSError as error:
        raise UsageError(
            f"--checkpoint-dir: cannot read {str(directory)!r}: {error.strerror or error}"
        ) from None
    if record is None or not record.address:
        raise LighthouseUnreachable(
            f"no lighthouse is recorded in {str(directory)!r}. Check the path. If the job has a separate "
            "lighthouse, use --lighthouse. A job on one node without --replicas has none"
        )
    if record.is_released:
        end = record.outcome
        how = f" (outcome: {end.outcome.name.lower()})" if end else ""
        raise LighthouseUnreachable(f"no job is running in {str(directory)!r}: the last one has exited{how}")
    return record


def _newest(storage: Storage, numbers: list[int]) -> LeaseRecord | None:
    """Return the newest readable record, under the highest of ``numbers``, which are sorted newest first."""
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
                # A copy of the directory has another inode, and may not be on storage that all nodes share.
                is_shared=record.is_shared and record.inode == storage.identity(LEASE_DIRECTORY),
            )
    return LeaseRecord(numbers[0]) if numbers else None


def _list(storage: Storage) -> list[int]:
    """Return the numbers of the records, newest first."""
    matches = map(_NAME.fullmatch, storage.names(LEASE_DIRECTORY))
    return sorted((int(match[1]) for match in matches if match), reverse=True)


def _name(number: int) -> str:
    return f"{LEASE_DIRECTORY}/{number:012d}.json"


def _create_file(storage: Storage, record: LeaseRecord) -> bool:
    content = msgspec.json.encode(replace(record, inode=storage.identity(LEASE_DIRECTORY)))
    try:
        return storage.create(_name(record.number), content)
    except OSError as error:
        if error.errno in NO_SPACE and isinstance(storage, LocalStorage):
            with suppress(OSError):
                return storage.create_in(f"{_RESERVES}/{record.holder}", _name(record.number), content)
        raise


# --- buckets


def _append_object(storage: Storage, record: LeaseRecord) -> LeaseRecord | None:
    """Do the work of ``append_lease`` in a bucket, which includes moving the hint and pruning."""
    number = record.number
    is_created = storage.create(_name(number), msgspec.json.encode(record))
    hint = _read_hint(storage)
    # The search does not begin at ``number``, which may have been pruned long ago and created again.
    numbers = _probe(storage, number - 1, hint)
    if is_created and numbers[:1] == [number]:
        with suppress(OSError):
            if not 0 < hint <= number < hint + HINT_INTERVAL:
                storage.put(_HINT, str(number).encode())
            # A reader must find the hint's record and all later ones.
            if 0 < number - OBJECTS_KEPT < hint:
                storage.delete(_name(number - OBJECTS_KEPT))
    return _newest(storage, numbers)


def _read_hint(storage: Storage) -> int:
    with suppress(FileNotFoundError, ValueError):
        return max(0, int(storage.read(_HINT, 17)))
    return 0


def _probe(storage: Storage, known: int, hint: int) -> list[int]:
    """Return the newest numbers, like ``_list``. Lists only a lease that has no valid hint.

    Starting at a record that exists, double the distance until a number is absent, and then bisect.
    """

    def exists(number: int) -> bool:
        with suppress(FileNotFoundError):
            storage.read(_name(number), 1)
            return True
        return False

    # Records before the hint may have gaps.
    starts = [known, hint] if known > hint else [hint]
    present = next((start for start in starts if start and exists(start)), None)
    if present is None:
        return _list(storage)
    first = present
    absent = present + 1
    while exists(absent):
        present = absent
        absent = 2 * absent - first
    while absent - present > 1:
        middle = (present + absent) // 2
        if exists(middle):
            present = middle
        else:
            absent = middle
    return list(range(present, max(0, present - RECORDS_KEPT), -1))
