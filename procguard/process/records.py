"""On-disk records of running workers, which let a restarted guard (the process supervisor) adopt them.

A record is written just before the process is spawned, and again with its PID. In case the guard dies in
between, each process also carries a unique *token* in its environment, which the next guard can find in
/proc. The token's prefix is derived from the worker ID and the state directory, so this works even if the
record is lost.

Files are replaced atomically but not fsynced, because a power failure also kills the processes.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import secrets
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any

import msgspec

from procguard.system import proc
from procguard.system.decoding import resolved
from procguard.system.files import replace_file

_log = logging.getLogger(__name__)

VERSION = 1
FOLDER = "processes"
KEY_LENGTH = 16
"""The number of hex digits in a token's prefix (its *key*). The same number of random digits follows."""
RECORD_BYTES_MAX = 4 << 20
"""The size limit of a record file, large enough for a worker that depends on 10,000 others."""


@dataclass(frozen=True, slots=True)
class Record:
    """Identifies one process of a worker.

    Attributes:
        started_at: Unix seconds.
        pid: None until the process has been spawned.
        start_ticks: The process's start time from /proc, used to detect PID reuse.
        ending: The settings for ending the process, such as its stop signal and timeout. The next guard needs
            these settings if the worker has been removed from the configuration.
    """

    worker_id: str
    token: Annotated[str, msgspec.Meta(min_length=2 * KEY_LENGTH, max_length=2 * KEY_LENGTH)]
    boot_id: str
    config_hash: str
    started_at: float
    pid: Annotated[int, msgspec.Meta(ge=0)] | None = None
    start_ticks: Annotated[int, msgspec.Meta(ge=0)] | None = None
    ending: Mapping[str, Any] = field(default_factory=dict)

    def is_running(self) -> bool:
        stat = proc.find_stat(self.pid) if self.pid is not None and self.boot_id == proc.boot_id() else None
        return stat is not None and stat.start_ticks == self.start_ticks and not stat.ended


class RecordBook:
    """Stores one JSON file per worker in ``directory/processes``.

    Raises ``OSError`` if that directory cannot be created.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory / FOLDER
        self._directory.mkdir(parents=True, exist_ok=True)
        self._state_dir_realpath = os.path.realpath(directory)

    def key_of(self, worker_id: str) -> str:
        """Return the prefix that all of this worker's tokens share."""
        return hashlib.sha256(f"{self._state_dir_realpath}\0{worker_id}".encode()).hexdigest()[:KEY_LENGTH]

    def new_token(self, worker_id: str) -> str:
        return self.key_of(worker_id) + secrets.token_hex(KEY_LENGTH // 2)

    def write(self, record: Record) -> None:
        """Replace the worker's record. A write error is logged, not raised."""
        path = f"{self._directory}/{record.worker_id}.json"
        content = json.dumps({"version": VERSION, **asdict(record)})
        try:
            replace_file(path, content.encode(), mode=0o644)
        except OSError as error:
            _log.error(
                "%s: cannot write the process record %s (%s); a restarted guard will search /proc for this "
                "worker",
                record.worker_id, path, error.strerror,
            )  # fmt: skip

    def remove(self, worker_id: str) -> None:
        with contextlib.suppress(OSError):
            self._path(worker_id).unlink()

    def read_all(self) -> dict[str, Record]:
        """Return the valid records by worker ID."""
        found = (self._read(path) for path in sorted(self._directory.glob("*.json")))
        return {record.worker_id: record for record in found if record is not None}

    def _path(self, worker_id: str) -> Path:
        return self._directory / f"{worker_id}.json"

    def _read(self, path: Path) -> Record | None:
        try:
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
                return parse(json.loads(file.read(RECORD_BYTES_MAX)))
        except (OSError, ValueError, RecursionError) as error:
            _log.warning("%s: ignoring invalid process record (%s)", path, error)
            return None


def parse(content: Any) -> Record:
    """Build a record from decoded JSON. Raises ``ValueError``."""
    if not isinstance(content, dict) or content.get("version") != VERSION:
        raise ValueError(f"expected record version {VERSION}")
    try:
        return msgspec.convert(content, resolved(Record))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def config_hash(config: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(config, sort_keys=True, default=str).encode()).hexdigest()[:16]
