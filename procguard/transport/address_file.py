"""The node-local file through which a launcher redirects its processes to a lighthouse's successor.

The file lists every address that the job's lighthouse has had, one per line, and the current one last. A
client follows the file only if it was given one of these addresses, so other lighthouses are unaffected.

Listeners import this module and must start quickly, so it does not use ``procguard.env``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping

HostPort = tuple[str, int]

VARIABLE = "PROCGUARD_LIGHTHOUSE_FILE"
CHECK_INTERVAL_S = 0.25
"""How often a connection rereads the file.

Must be well below the time for which a successor waits for replicas to reconnect.
"""


def encode_addresses(addresses: Iterable[HostPort]) -> bytes:
    return "".join(f"{host} {port}\n" for host, port in addresses).encode()


def current_address(host: str, port: int, environ: Mapping[str, str] = os.environ) -> HostPort:
    """Return the address of the lighthouse that has replaced this one, or else this one's."""
    known = _read(environ.get(VARIABLE, ""))
    return known[-1] if (host, port) in known else (host, port)


class AddressFollower:
    """Tracks the current address for one connection."""

    def __init__(self, path: str, address: HostPort) -> None:
        self.address = address
        self._path = path
        self._check_at = 0.0

    @classmethod
    def of(cls, host: str, port: int) -> AddressFollower | None:
        """Return a follower, or None if the lighthouse at this address cannot move."""
        path = os.environ.get(VARIABLE, "")
        known = _read(path)
        return cls(path, known[-1]) if (host.strip("[]"), port) in known else None

    def has_moved(self) -> bool:
        """Update ``address``, and return whether it has changed."""
        if (now := time.monotonic()) < self._check_at:
            return False
        self._check_at = now + CHECK_INTERVAL_S
        before = self.address
        if known := _read(self._path):
            self.address = known[-1]
        return self.address != before


def _read(path: str) -> list[HostPort]:
    if not path:
        return []
    try:
        with open(path, encoding="utf-8") as file:
            return [(host, int(port)) for host, port in map(str.split, file)]
    except (OSError, ValueError):
        return []
