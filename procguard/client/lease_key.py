"""Gives a launcher the key of the job that it joins, or creates one if it starts a new job.

The *job key* admits a job's processes to its lighthouse (the coordination server), and is stored in the
checkpoint directory. So is the *lease*, a series of records that name the launcher that hosts the lighthouse.
Each record holds the key's public part, which shows whether the stored key is that job's.

Launchers A and B start a job at the same time:

1. Each calls ``public_for``, which only proposes a new key, and tries to write the first record. A wins.
2. Each calls ``follow`` with A's record. A recognizes its proposal, and adopts it. B cannot find that key
   yet, and uses a *guest* key, which may query the lighthouse but change nothing.
3. A calls ``store``. B's next ``follow`` reads the key from the directory.

A launcher that takes over the lighthouse keeps the key, so a job without one stays *open* to any client.
"""

from __future__ import annotations

import errno
from contextlib import suppress

from procguard.client.job_key import PERMISSION_HINT, read_job_key, store_job_key
from procguard.snapshots.storage.locations import Location
from procguard.transport.zmq.job_keys import SINGLE_NODE, new_guest_key, new_job_key
from procguard.transport.zmq.keys import MemberKeys, has_curve
from procguard.wire.lease_record import JOB_KEY_FILE, LeaseRecord

STORE_EVERY = 10
"""The holder stores the key again after this many renewals of the lease.

That restores a deleted file and, after a ``chmod`` of the directory, lets its current writers read the key.
"""


def single_node_key() -> MemberKeys | None:
    return new_job_key(SINGLE_NODE) if has_curve() else None


class LeaseKey:
    """One launcher's current key.

    ``agent.discovery.hosting_thread`` uses it while accessing the lease. Other threads may read ``keys``.

    Attributes:
        keys: the credentials for the lighthouse, or None if it is open. A guest's until the key is readable.
        is_final: whether ``keys`` can no longer change. The launcher sets it once it has chosen its job.
    """

    def __init__(self, keys: MemberKeys | None, *, is_final: bool) -> None:
        self.keys = keys
        self.is_final = is_final or not has_curve()
        self._last: LeaseRecord | None = None
        self._proposed: dict[str, MemberKeys] = {}
        """The new keys by job. A write that reported an error may still have created their record."""
        self._store_at = 0
        """The lease number from which ``store`` writes the key again."""

    @property
    def public(self) -> str:
        return self.keys.public if self.keys else ""

    def public_for(self, record: LeaseRecord, name: str) -> str:
        """Return the public key for a record that this launcher will write. A new key gets ``name``."""
        last = self._last
        # A record that continues the same job keeps its key. Only a new job gets a new key.
        if self.is_final or (last is not None and (last.job, last.key) == (record.job, self.public)):
            return self.public
        return self._proposed.setdefault(record.job, new_job_key(name)).public

    def follow(self, directory: Location, record: LeaseRecord) -> None:
        """Switch to the key of the newest record. Raises ``OSError``."""
        if self.is_final:
            return
        if not record.key:
            self.keys = None
        elif record.key != self.public:
            self.keys = self._find(directory, record) or new_guest_key()
        self._last = record

    def store(self, directory: Location, number: int) -> None:
        """Write the key to the directory if that is due. After an error, the next call retries.

        Call this after writing the lease record with this ``number``.
        """
        if self.keys is not None and number >= self._store_at:
            with suppress(OSError):
                store_job_key(directory, self.keys)
                self._store_at = number + STORE_EVERY

    def _find(self, directory: Location, record: LeaseRecord) -> MemberKeys | None:
        """Return the key that ``record`` names, or None if it is not available.

        Raises ``OSError`` if the job keeps renewing its lease, but this user may not read its key.
        """
        keys = self._proposed.get(record.job)
        if keys is None or keys.public != record.key:
            try:
                keys = read_job_key(directory)
            except PermissionError:
                if not self._is_job_running(record):
                    return None  # the job may have ended, in which case this launcher starts its own
                raise OSError(errno.EACCES, f"{JOB_KEY_FILE} is not readable. {PERMISSION_HINT}") from None
        return keys if keys is not None and keys.public == record.key else None

    def _is_job_running(self, record: LeaseRecord) -> bool:
        """Return whether the job has renewed its lease since the last ``follow``, and has not ended."""
        last = self._last
        was_renewed = last is not None and last.key == record.key and last.number != record.number
        return was_renewed and not record.outcome
