"""Holds the mirrors of another node's snapshots. A mirror is an ordinary slot that is sealed last.

A *mirror* is a copy of one rank's snapshot, and a *slot* is a buffer in shared memory. A slot counts as empty
until it is *sealed*, so a transfer that is interrupted or damaged leaves no mirror. ``transfer`` is the
sender. ``service`` calls ``expect`` when nodes are paired, and sets ``reserved_bytes``.
"""

from __future__ import annotations

import os
import socket
import threading
import zlib
from collections.abc import Collection
from contextlib import suppress

import msgspec

from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.mirrors import transfer
from procguard.snapshots.mirrors.transfer import Offer, Reply
from procguard.snapshots.slots import DATA_START, Index, Slot
from procguard.system.decoding import resolved

PIECE_BYTES = 1 << 20


class _RankMirrors:
    def __init__(self) -> None:
        self.slots = [Slot(), Slot()]
        """One holds the newest complete mirror while the other receives the next."""
        self.lock = threading.Lock()
        self.connection: socket.socket | None = None

    def disconnect(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class MirrorStore:
    """Receives and keeps mirrors. It is thread-safe, and accepts nothing until ``expect`` is called.

    Attributes:
        reserved_bytes: free memory that this node's trainers will need again.
    """

    def __init__(self) -> None:
        self.reserved_bytes = 0
        self._lock = threading.Lock()
        self._by_rank: dict[int, _RankMirrors] = {}
        self._expected: Collection[int] = ()
        self._steps: dict[int, int] = {}

    @property
    def step(self) -> int | None:
        """The newest step that all expected ranks have sent, or None."""
        steps = self._steps.copy()
        return min(steps.values()) if steps and steps.keys() == set(self._expected) else None

    @property
    def slots(self) -> list[Slot]:
        with self._lock:
            return [slot for of_rank in self._by_rank.values() for slot in of_rank.slots]

    def expect(self, ranks: Collection[int], keep: str = "") -> None:
        """Accept copies only from ``ranks``. Free all mirrors, except theirs if ``keep`` names a snapshot."""
        with self._lock:
            self._expected = ranks
            for rank, mirrors in self._by_rank.items():
                mirrors.disconnect()
                with mirrors.lock:
                    if rank not in ranks or not keep:
                        for slot in mirrors.slots:
                            slot.release()
            self._steps = {rank: step for rank, step in self._steps.items() if keep and rank in ranks}

    def close(self) -> None:
        self.expect(())
        with self._lock:
            while self._by_rank:
                for slot in self._by_rank.popitem()[1].slots:
                    slot.close()

    def serve(self, connection: socket.socket, rank: int) -> None:
        """Receive one rank's snapshots until the connection fails, which raises ``OSError``."""
        with self._lock:
            if rank not in self._expected:
                return
            mirrors = self._by_rank.get(rank) or _RankMirrors()
            self._by_rank[rank] = mirrors
            mirrors.disconnect()
            mirrors.connection = connection
        while True:
            connection.settimeout(None)
            offer = transfer.receive(connection, Offer)
            connection.settimeout(transfer.TIMEOUT_S)
            with mirrors.lock:
                if mirrors.connection is not connection:
                    return
                # ``offer.keep`` is the newest snapshot that all ranks have mirrored, so use the other slot.
                first, second = mirrors.slots
                kept = first.read_sealed()
                slot = second if kept and kept.metadata.part.snapshot == offer.keep else first
                transfer.send(connection, self._receive(connection, offer, rank, slot))

    def _receive(self, connection: socket.socket, offer: Offer, rank: int, slot: Slot) -> Reply:
        end = DATA_START + offer.data_bytes
        try:
            if self._spare_bytes() < 0:
                raise MemoryError("no memory is spare")
            slot.reserve(end + offer.index_bytes, self._spare_bytes)
        except MemoryError as error:
            return Reply(str(error), lacks_memory=True)
        slot.clear()
        # An empty reply accepts the offer. The data, the index and their checksum follow.
        transfer.send(connection, Reply())
        buffer = memoryview(bytearray(min(PIECE_BYTES, offer.data_bytes)))
        crc32 = 0
        for start in range(DATA_START, end, PIECE_BYTES):
            piece = buffer[: end - start]
            transfer.read_into(connection, piece)
            crc32 = zlib.crc32(piece, crc32)
            os.pwrite(slot.descriptor, piece, start)
        content = transfer.read(connection, offer.index_bytes)
        if transfer.receive(connection, int) != zlib.crc32(content, crc32):
            return Reply("the copy does not match its checksum")
        try:
            index = msgspec.json.decode(content, type=resolved(Index))
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            return Reply(f"the index is invalid: {error}")
        part = index.part
        fits = all(DATA_START <= chunk.start <= chunk.start + chunk.length <= end for chunk in part.chunks)
        if not fits or (part.snapshot, part.rank) != (offer.snapshot, rank):
            return Reply("the index does not describe the copy")
        slot.seal(index, end)
        self._steps[rank] = part.step
        return Reply()

    def _spare_bytes(self) -> int:
        return spare_bytes(0) - self.reserved_bytes
