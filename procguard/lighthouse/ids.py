"""Generates unique ``(epoch, number)`` IDs for quorums and for each join of a replica.

The *epoch* is the generation number of the lighthouse (the quorum server). It increases on every start, and
whenever ``number`` would overflow.
"""

from __future__ import annotations

import logging

from procguard.lighthouse.events import Outbox, PersistEpoch
from procguard.wire.messages import EPOCH_MAX, QUORUM_NUMBER_BITS

EPOCHS_RESERVED = 1 << 32
"""The size of a reserved range of epochs just below ``EPOCH_MAX``.

When a replica reports a newer epoch, the lighthouse skips past that epoch. A bogus report could use up all
remaining epochs, so reports in the reserved range are ignored.
"""
NUMBER_MAX = (1 << QUORUM_NUMBER_BITS) - 1


class IdSequence:
    def __init__(self, epoch: int, outbox: Outbox) -> None:
        assert 0 < epoch <= EPOCH_MAX
        self.epoch = epoch
        self._outbox = outbox
        self._last_number = 0

    def next(self) -> tuple[int, int]:
        if self._last_number >= NUMBER_MAX:
            self._advance_epoch(self.epoch + 1, "its ID range is exhausted")
            self._last_number = 0
        self._last_number += 1
        return self.epoch, self._last_number

    def observe(self, epoch: int, replica_id: str) -> None:
        """Advance past ``epoch``, which a replica has seen, if it is newer than the current epoch."""
        if epoch <= self.epoch:
            return
        if epoch > EPOCH_MAX - EPOCHS_RESERVED:
            self._outbox.counters["absurd epochs claimed"] += 1
            return
        self._advance_epoch(epoch + 1, f"{replica_id} has seen epoch {epoch}")

    def _advance_epoch(self, epoch: int, why: str) -> None:
        self.epoch = epoch
        self._outbox.effects.append(PersistEpoch(epoch))
        self._outbox.log(f"Epoch raised to {epoch}: {why}", level=logging.WARNING)
