"""Reads the state of another process's TCP sockets from ``/proc``.

The launcher's hang diagnosis uses it to tell a broken link from a peer that has merely stopped sending.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from procguard.system import proc

_LISTENING = "0A"


class Connection(NamedTuple):
    local_address: str
    remote_address: str
    unsent_bytes: int
    """Written by the process, and not yet acknowledged by the peer."""
    timeouts: int
    """The consecutive retransmissions or probes that the peer's kernel has not answered."""


def connections_of(pid: int) -> list[Connection]:
    """Return a process's TCP sockets, including those that listen. Raises ``OSError``."""
    files = set()
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):
            files.add(os.readlink(f"/proc/{pid}/fd/{fd}"))
    tables = (proc.read_entry(f"{pid}/net/{name}") or b"" for name in ("tcp", "tcp6"))
    return [connection for table in tables for connection in _parse(table.decode(), files)]


def _parse(table: str, files: Collection[str]) -> Iterator[Connection]:
    for line in table.splitlines()[1:]:
        _, local, remote, state, queues, _, retransmissions, _, probes, inode, *_ = line.split()
        if f"socket:[{inode}]" in files:
            unsent = 0 if state == _LISTENING else int(queues.partition(":")[0], 16)
            timeouts = max(int(retransmissions, 16), int(probes))
            yield Connection(_address(local), _address(remote), unsent, timeouts)


def _address(field: str) -> str:
    """Decode an address, which the kernel prints as 32-bit words in the host's byte order."""
    digits = field.partition(":")[0]
    words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
    address = ip_address(struct.pack(f"={len(words)}I", *words))
    return str(getattr(address, "ipv4_mapped", None) or address)
