"""Generates incarnations and quorum IDs, which are unique ``(epoch, number)`` pairs.

An incarnation identifies one membership of a replica, so a replica that rejoins gets a new one. The epoch is
a counter that increases each time the lighthouse starts. The numbers restart at 1 when the lighthouse starts
or runs out of numbers.
"""

from __future__ import annotations

import logging

from procguard.lighthouse.events import Outbox, PersistEpoch
from procguard.wire.messages import EPOCH_MAX, QUORUM_NUMBER_BITS

EPOCHS_RESERVED = 1 << 32
"""An epoch that a member reports is ignored if fewer than this many epochs remain up to ``EPOCH_MAX``."""
NUMBER_MAX = (1 << QUORUM_NUMBER_BITS) - 1


class IdSequence:
    """Generates IDs, and raises the epoch when the next ID might not be unique."""

    def __init__(self, epoch: int, outbox: Outbox) -> None:
        assert 0 < epoch <= EPOCH_MAX
        self.epoch = epoch
        self._outbox = outbox
        self._last_number = 0

    def next(self) -> tuple[int, int]:
        """Return a new ``(epoch, number)``."""
        if self._last_number >= NUMBER_MAX:
            self._raise_epoch(self.epoch + 1, "its ID range is exhausted")
            self._last_number = 0
        self._last_number += 1
        return self.epoch, self._last_number

    def observe(self, epoch: int, replica_id: str) -> None:
        """If a member has seen a later epoch than this lighthouse's, raise the epoch above that one."""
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
