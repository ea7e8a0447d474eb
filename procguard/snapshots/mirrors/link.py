"""A trainer's requests to the ``MirrorService`` of its node.

A *mirror* is a copy of a snapshot in another node's memory. The service runs in the launcher's snapshot
server, which does the copying. A *slot* is a snapshot's shared memory, and a *session* is one start of the
trainers.

After each start, a node's first rank calls ``held``, ``listen`` and ``pair``, and then every rank calls
``open``. ``copy`` and ``poll`` follow for each mirrored snapshot. ``reserved_bytes`` is the free memory that
this node's trainers will need again, which incoming mirrors must leave alone.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from procguard.snapshots import channel
from procguard.snapshots.mirrors.transfer import Peer
from procguard.snapshots.slots import Slot
from procguard.snapshots.storage.locations import Location


class CopyOutcome(NamedTuple):
    snapshot: str
    copy_s: float
    error: str
    lacks_memory: bool


class MirrorLink:
    """Sends the requests for one checkpoint directory to the socket at ``path``.

    Methods raise ``OSError`` if the service is unreachable.
    """

    def __init__(self, path: str, directory: Location) -> None:
        self._path = path
        self._directory = directory
        self._copies: socket.socket | None = None

    def held(self) -> list[Slot]:
        """Return the slots with another node's snapshots. The caller must close them."""
        slots = []
        with self._request(op="held") as connection:
            while descriptors := channel.receive(connection)[1]:
                slots.append(Slot(descriptors[0]))
        return slots

    def listen(self, host: str, ranks: Sequence[int]) -> Peer:
        """Have the service accept connections from other nodes, which will reach it at ``host``."""
        if "error" in (reply := self._call(op="listen", host=host)):
            raise OSError(reply["error"])
        return Peer(host, reply["port"], reply["token"], tuple(ranks))

    def pair(self, session: str, ranks: Sequence[int], keep: str, watch: Peer) -> None:
        """Have the service hold the mirrors of ``ranks``, and detect the loss of the node ``watch``.

        It frees its existing mirrors, except those of ``ranks`` if ``keep`` names a snapshot.
        """
        self._call(op="pair", session=session, ranks=ranks, keep=keep, watch=msgspec.to_builtins(watch))

    def drop(self) -> None:
        """Free the mirrors that this node holds, and accept no more."""
        self._call(op="drop")

    def open(self, session: str, rank: int, target: Peer) -> None:
        """Choose where ``copy`` sends this rank's snapshots."""
        self._copies = self._request(
            op="copy", session=session, rank=rank, target=msgspec.to_builtins(target)
        )
        self._copies.setblocking(False)

    def copy(self, slot: Slot, snapshot: str, keep: str, reserved_bytes: int) -> None:
        """Begin to copy a sealed slot, without overwriting the mirror of the snapshot ``keep``."""
        assert self._copies is not None
        request = {"snapshot": snapshot, "keep": keep, "reserved_bytes": reserved_bytes}
        channel.send(self._copies, request, [slot.descriptor])

    def poll(self) -> CopyOutcome | None:
        """Return the outcome of the next copy, if it has ended."""
        assert self._copies is not None
        try:
            return CopyOutcome(**channel.receive(self._copies)[0])
        except BlockingIOError:
            return None

    def close(self) -> None:
        if self._copies is not None:
            self._copies.close()

    def _call(self, **request: Any) -> Any:
        with self._request(**request) as connection:
            return channel.receive(connection)[0]

    def _request(self, **request: Any) -> socket.socket:
        connection = channel.connect(self._path)[0]
        try:
            channel.send(connection, {"directory": str(self._directory), "mirrors": True})
            channel.send(connection, request)
        except OSError:
            connection.close()
            raise
        return connection
