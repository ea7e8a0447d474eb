"""Notices the batches that the script loads, and the beginnings of its epochs.

``tracer`` records both with each *update* (optimizer step), so that the rehearsal can compare the data, and
inject faults at an epoch's boundary. ``idle_checkpointer`` calls ``declare_epoch``.
"""

from __future__ import annotations

import os
from typing import Any

from procguard.rehearsal.probe.checksums import batch_checksum


class Passes:
    """Watches all ``DataLoader`` iterators of a rehearsed worker.

    An epoch is one of ``Checkpointer.epochs``, or else a pass over the ``DataLoader`` that trains.

    That loader is taken to be the one that was read last before an update, so that validation between
    two steps begins no epoch.

    Attributes:
        batch: a checksum of the last batch, or 0.
    """

    def __init__(self) -> None:
        self.batch = 0
        self._last_iterator = 0
        self._begun_iterators: set[int] = set()
        self._are_epochs_declared = False
        self._has_epoch_begun = False

    def install(self, module: Any) -> None:
        original = module._BaseDataLoaderIter.__next__
        pid = os.getpid()

        def fetch(iterator: Any) -> Any:
            self._last_iterator = id(iterator)
            if not getattr(iterator, "_num_yielded", 1):
                self._begun_iterators.add(id(iterator))
            batch = original(iterator)
            if os.getpid() == pid:
                self.batch = batch_checksum(batch)
            return batch

        module._BaseDataLoaderIter.__next__ = fetch

    def declare_epoch(self) -> None:
        self._are_epochs_declared = True
        self._has_epoch_begun = True

    def take_epoch_start(self) -> bool:
        """Call at each update. Returns whether it is the first one of an epoch."""
        has_begun = self._last_iterator in self._begun_iterators
        if self._are_epochs_declared:
            has_begun = self._has_epoch_begun
        self._has_epoch_begun = False
        self._begun_iterators.clear()
        return has_begun
