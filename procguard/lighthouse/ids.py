"""Incarnations and quorum ids: pairs ``(epoch, number)``, none of which is given twice.

Each start has an epoch of its own, greater than any before, and counts from 1 in it.
"""

from __future__ import annotations

import logging

from procguard.lighthouse.events import Outbox, PersistEpoch
from procguard.wire.messages import EPOCH_MAX, QUORUM_NUMBER_BITS

EPOCHS_RESERVED = 1 << 32
"""No member's claim raises the epoch so far that fewer than these are left."""
NUMBER_MAX = (1 << QUORUM_NUMBER_BITS) - 1


class IdSequence:
    """Gives ids, and raises the epoch where the next id would not be new."""

    def __init__(self, epoch: int, outbox: Outbox) -> None:
        assert 0 < epoch <= EPOCH_MAX
        self.epoch = epoch
        self._outbox = outbox
        self._last_number = 0

    def next(self) -> tuple[int, int]:
        """``(epoch, number)``, never given before."""
        if self._last_number >= NUMBER_MAX:
            self._raise_epoch(self.epoch + 1, "its ID range is exhausted")
            self._last_number = 0
        self._last_number += 1
        return self.epoch, self._last_number

    def observe(self, epoch: int, replica_id: str) -> None:
        """Learn an epoch that a member has seen. A later one than ours was given by another lighthouse."""
        if epoch <= self.epoch:
            return
        if epoch > EPOCH_MAX - EPOCHS_RESERVED:
            self._outbox.counters["absurd epochs claimed"] += 1
            return
        self._raise_epoch(epoch + 1, f"{replica_id} has seen epoch {epoch}")

    def _raise_epoch(self, epoch: int, why: str) -> None:
        self.epoch = epoch
        self._outbox.effects.append(PersistEpoch(epoch))
        self._outbox.log(f"Epoch raised to {epoch}: {why}", level=logging.WARNING)
