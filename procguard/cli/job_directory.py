"""Reads what a checkpoint directory shows of its newest launch, and decides whether that still runs.

A running job keeps rewriting the launch's *record* and, on several nodes, the *lease* that names its
lighthouse. It counts as running if the record is recent, or if either file is seen to change::

    The job            writes            is_unfinished   is_running   is_stale
    trains             record and lease  yes             yes          no
    waits for nodes    only the lease    yes             yes          yes
    was killed         nothing           yes             no           yes
    has exited         nothing           no              no           no

If this host's clock is off, a job that trains looks killed at first. A command therefore calls
``await_sign_of_life`` before it trusts ``is_running``, and ``await_fresh_record`` before ``is_stale``.
"""

from __future__ import annotations

import socket
import time
from math import inf
from pathlib import Path

from procguard.env import Address, parse_address
from procguard.errors import UsageError
from procguard.lighthouse.lease import read_lease
from procguard.report import store
from procguard.report.full_disk import runs_on_full_disk
from procguard.report.record import LaunchRecord
from procguard.report.writer import WRITE_S
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.network.addresses import LOOPBACK
from procguard.wire.lease_record import LeaseRecord

POLL_S = 0.25
FRESH_S = WRITE_S + 1.0
"""A record whose own timestamp is within this time is current. The job rewrites it every ``WRITE_S``."""
STALE_S = 2 * WRITE_S
"""A record that was seen to change is current for this long, whatever its timestamp is."""
SILENT_S = 15.0
"""A job that was seen to write counts as running for this long, which covers slow storage."""
CLOCK_SKEW_S_MAX = 3600.0
"""A record that is older than this is not worth waiting for, even if the hosts' clocks differ."""


class JobDirectory:
    """A checkpoint directory as of the last ``refresh``, for commands such as ``status`` and ``drain``.

    The constructor and ``refresh`` raise ``UsageError`` if the directory cannot be read.

    Attributes:
        launch: the name of the newest launch, or empty if there is none.
        record: its record, or None if that is missing or unreadable.
        is_on_full_disk: whether a running job has found no space for its record.
        changed_at: the monotonic time at which ``refresh`` last saw a write to the record or the lease.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.location = locate(name)
        self.storage = storage_at(self.location, store.RETRY_S)
        self.launch = ""
        self.record: LaunchRecord | None = None
        self.lease: LeaseRecord | None = None
        self._read()
        self.changed_at = -inf
        self._record_changed_at = -inf

    def refresh(self) -> None:
        before = self._version()
        record = self.record
        self._read()
        if self.record != record:
            self._record_changed_at = time.monotonic()
        if self._version() != before:
            self.changed_at = time.monotonic()

    @property
    def held_lease(self) -> LeaseRecord | None:
        """The lease, unless its holder has released it. A holder that was killed has not."""
        return self.lease if self.lease and self.lease.address and not self.lease.is_released else None

    @property
    def lighthouse(self) -> Address | None:
        """The address of the job's lighthouse, unless it has none that this host could reach."""
        if (lease := self.held_lease) is None:
            return None
        address = parse_address(lease.address)
        # A job on one node listens only on loopback. ``is_shared`` means that several nodes use the lease.
        is_single_node = address.host == LOOPBACK and not lease.is_shared
        return None if is_single_node and lease.host != socket.gethostname() else address

    @property
    def is_unfinished(self) -> bool:
        return self.record is not None and self.record.outcome is None

    @property
    def is_running(self) -> bool:
        if self.record and self.is_unfinished and abs(time.time() - self.record.updated_at) < FRESH_S:
            return True
        if self.is_on_full_disk:
            return True
        return (self.is_unfinished or bool(self.held_lease)) and time.monotonic() - self.changed_at < SILENT_S

    @property
    def is_stale(self) -> bool:
        """Whether the record of an unfinished launch is no longer being updated.

        The job can still be running, if a launcher renews the lease while it waits for nodes.
        """
        if self.record is None or not self.is_unfinished:
            return False
        is_fresh = abs(time.time() - self.record.updated_at) < FRESH_S
        return not is_fresh and time.monotonic() - self._record_changed_at > STALE_S

    def await_fresh_record(self, timeout_s: float) -> None:
        """If the record seems stale, wait for its next write, because clocks can differ."""
        deadline = time.monotonic() + min(timeout_s, FRESH_S)
        while self.is_stale and time.monotonic() < deadline:
            time.sleep(POLL_S)
            self.refresh()

    def await_sign_of_life(self, timeout_s: float) -> None:
        """If it is unclear whether the job runs, wait for its next write, because clocks can differ."""
        deadline = time.monotonic() + timeout_s
        while not self.is_running and time.monotonic() < deadline:
            is_recent = self.record is not None and time.time() - self.record.updated_at < CLOCK_SKEW_S_MAX
            if not (self.held_lease or (self.is_unfinished and is_recent)):
                return
            time.sleep(POLL_S)
            self.refresh()

    def why_not_running(self) -> str:
        start = f"no job is running in {self.name!r}"
        end = self.lease.outcome if self.lease else None
        if self.launch and self.record is None:
            return f"the newest record in {self.name!r} is damaged or from a newer release. Upgrade ProcGuard"
        if self.record and self.record.outcome:
            outcome = "stopped" if self.record.is_rewound else self.record.training_outcome
            return f"{start}: the last one has exited (outcome: {outcome})"
        if self.record or self.held_lease:
            return f"{start}: no node writes to it. If it is a copy, pass the original"
        if self.lease:
            return f"{start}: the last one has exited" + (
                f" (outcome: {end.outcome.name.lower()})" if end else ""
            )
        return f"no job is recorded in {self.name!r}. Check the path, and that its workers have started"

    def _version(self) -> object:
        serial = self.record.serial if self.record and self.is_unfinished else None
        return self.launch, serial, self.lease and self.lease.number

    def _read(self) -> None:
        self.is_on_full_disk = isinstance(self.location, Path) and runs_on_full_disk(self.location)
        try:
            self.launch, self.record = store.newest_launch(self.storage)
            self.lease = read_lease(self.location, self.lease.number if self.lease else 0)
        except OSError as error:
            raise UsageError(
                f"--checkpoint-dir: cannot read {self.name!r}: {error.strerror or error}"
            ) from None
