"""Shares what the workers import through the checkpoint directory, so that a spare can preload it.

A node's *position* is its replica and its rank within the replica. Each position has one file.
All disk access is on a separate thread, because the disk may hang.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from procguard.agent.plan import digest
from procguard.agent.workers.preload_plan import NodeImports
from procguard.env import TrainerSettings
from procguard.snapshots.storage.locations import locate
from procguard.system.decoding import resolved
from procguard.system.files import opened, write_all
from procguard.system.threads import start_thread
from procguard.wire.lease_record import LEASE_DIRECTORY

_log = logging.getLogger(__name__)

POLL_S = 1.0
TOUCH_S = 5.0
"""How often a node touches its file. An untouched file may be from an earlier version of the script."""
CLOSE_TIMEOUT_S = 1.0
FILE_BYTES_MAX = 1 << 23
PREFIX = "imports-"


def position_of(environment: Mapping[str, str]) -> str:
    """Return the position of the worker that has this environment."""
    return digest([environment.get(name, "") for name in ("REPLICA_GROUP_ID", "GROUP_RANK")])


class _Publication(NamedTuple):
    position: str
    imports: NodeImports


class SharedImports:
    """Reads the other nodes' imports until ``stop_reading``, and publishes this node's.

    Attributes:
        nodes: what each position has published. It is replaced on every change, and never modified.
    """

    def __init__(self, directory: Path, key: str, log_level: int = logging.WARNING) -> None:
        self._log_level = log_level
        self.nodes: Mapping[str, NodeImports] = {}
        self._place = directory / LEASE_DIRECTORY
        self._key = key
        """Identifies the job and its command, because another job may have left files in the directory."""
        self._versions: dict[str, tuple[int, int]] = {}
        self._modified_at: dict[str, int] = {}
        self._own: _Publication | None = None
        self._is_reading = True
        self._closed = threading.Event()
        self._thread = start_thread("procguard-shared-imports", self._run)

    @classmethod
    def of_job(
        cls, command: Sequence[str], environment: Mapping[str, str], log_level: int = logging.WARNING
    ) -> SharedImports | None:
        """Start sharing the imports of the job that ``environment`` describes.

        Return None unless the nodes of the job have a checkpoint directory and run a command.

        A bucket does not count: the files may hold secrets, and it cannot restrict them to one user.
        """
        settings = TrainerSettings.read(environment)
        directory = settings.checkpoint_dir
        job = settings.job_key
        if directory and job and command and isinstance(path := locate(directory), Path):
            return cls(path, digest([job, *command]), log_level)
        return None

    def stop_reading(self) -> None:
        """Called by ``Standby`` once this node starts its own workers."""
        self._is_reading = False

    def publish(self, position: str, imports: NodeImports) -> None:
        own = _Publication(position, replace(imports, key=self._key))
        if own != self._own:
            self._own = own

    def close(self) -> None:
        self._closed.set()
        self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        written = None
        touch_at = 0.0
        while True:
            if (own := self._own) is not None and own is not written:
                written = own
                self._write(*own)
            elif own is not None and time.monotonic() >= touch_at:
                touch_at = time.monotonic() + TOUCH_S
                with suppress(OSError):
                    os.utime(self._place / f"{PREFIX}{own.position}")
            with suppress(OSError):
                for name in os.listdir(self._place) if self._is_reading else ():
                    # A name with a suffix is a write in progress.
                    if name.startswith(PREFIX) and "." not in name:
                        self._read(name)
            if self._closed.wait(POLL_S):
                break
        if written is not None:
            with suppress(OSError):
                (self._place / f"{PREFIX}{written.position}").unlink()

    def _write(self, position: str, imports: NodeImports) -> None:
        path = self._place / f"{PREFIX}{position}"
        partial = path.with_suffix(f".{digest([socket.gethostname(), str(os.getpid())])}")
        try:
            content = msgspec.json.encode(imports)
            # The file holds the environment variables that the script has set, which may be secret.
            descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            try:
                write_all(descriptor, content)
            finally:
                os.close(descriptor)
            partial.replace(path)
        except (OSError, ValueError) as error:
            _log.log(
                self._log_level,
                "--warm-restart: spares will start cold, because writing %s failed: %s",
                path,
                error,
            )
            with suppress(OSError):
                partial.unlink()

    def _read(self, name: str) -> None:
        """Load a node's file, once a change of its modification time has shown that the node is running."""
        with suppress(OSError, ValueError), opened(self._place / name, os.O_RDONLY | os.O_NOFOLLOW) as file:
            status = os.fstat(file)
            version = status.st_ino, status.st_size
            if self._modified_at.setdefault(name, status.st_mtime_ns) == status.st_mtime_ns:
                return
            # The file decides what the standby imports, so no other user may have written it.
            is_trusted = status.st_uid == os.geteuid() and not status.st_mode & 0o022
            if not is_trusted or status.st_size > FILE_BYTES_MAX or self._versions.get(name) == version:
                return
            with open(file, "rb", closefd=False) as stream:
                content = stream.read(FILE_BYTES_MAX)
            self._versions[name] = version
            imports = msgspec.json.decode(content, type=resolved(NodeImports))
            if imports.key == self._key:
                self.nodes = _with_one_module_list({**self.nodes, name.removeprefix(PREFIX): imports})


def _with_one_module_list(nodes: dict[str, NodeImports]) -> dict[str, NodeImports]:
    """Keep only the longest list of modules. The lists are nearly equal, and a job may have thousands."""
    longest = max(nodes.values(), key=lambda imports: len(imports.modules))
    return {
        node: imports if imports is longest else replace(imports, modules=[])
        for node, imports in nodes.items()
    }
