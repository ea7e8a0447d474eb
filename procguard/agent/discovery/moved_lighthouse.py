"""Finds out from the checkpoint directory whether a job has left the address on its command line.

If the node at that address is lost, another node hosts the lighthouse, and writes its own address to the
*lease* in the directory. ``rendezvous`` checks for this, so that a node that arrives later does not keep
waiting at the old address.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Collection
from contextlib import suppress

from procguard.agent.discovery.embedded_lighthouse import visit
from procguard.agent.discovery.hosting import LAPSED_S
from procguard.env import Address, parse_address
from procguard.errors import ProcGuardError
from procguard.lighthouse.lease import read_lease
from procguard.snapshots.storage.locations import locate
from procguard.system.threads import start_thread
from procguard.wire.lease_record import LeaseRecord

READ_TIMEOUT_S = 1.0
VISIT_TIMEOUT_S = 1.0
TAKEOVER_S = 2 * LAPSED_S


class MovedLighthouse:
    """Looks for a lighthouse of this job at the address in the lease.

    ``first_addresses`` are those at which the first node may have started the lighthouse of ``launch``.
    """

    def __init__(
        self, directory: str, launch: str, job_id: str, first_addresses: Collection[Address]
    ) -> None:
        self._directory = directory
        self._launch = launch
        self._job_id = job_id
        self._first_addresses = first_addresses
        self._record: LeaseRecord | None = None
        self._reader: threading.Thread | None = None
        self._began_at = time.monotonic()

    def is_serving(self) -> bool:
        """Return whether another node has taken over. The lease alone could be that of a crashed launch."""
        if self._directory and not (self._reader and self._reader.is_alive()):
            # On a thread, because hung storage must not keep a job from starting at its address.
            self._reader = start_thread("procguard-lease", self._read)
            self._reader.join(READ_TIMEOUT_S)
        record = self._record
        if record is None or record.is_released:
            return False
        if (address := parse_address(record.address)) in self._first_addresses:
            return False
        answer = visit(address, VISIT_TIMEOUT_S, job_id=self._job_id)
        return answer is not None and answer.owner == record.holder and answer.outcome is None

    def may_appear(self) -> bool:
        """After ``is_serving``, return whether the nodes of an unfinished job may be about to take over.

        While they may, the caller starts no lighthouse, because the job would then have two.
        """
        record = self._record
        is_elsewhere = record is not None and not record.is_released and record.host != socket.gethostname()
        return is_elsewhere and time.monotonic() - self._began_at < TAKEOVER_S

    def _read(self) -> None:
        with suppress(OSError, ValueError, ProcGuardError):  # ``hosting`` reports an unusable directory
            record = read_lease(locate(self._directory))
            is_running = record is not None and record.launch == self._launch and record.outcome is None
            self._record = record if is_running else None
