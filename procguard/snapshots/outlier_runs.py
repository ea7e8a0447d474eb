"""Records where the latest run of gradient outliers began, so that a checkpoint from before it is kept.

Any rank of any replica may see the outliers, and another process deletes checkpoints, so the record is a
file in the checkpoint directory.

Outliers may have harmed the weights, so ``directory.pruning`` calls ``latest_run`` before it deletes.
"""

from __future__ import annotations

import threading
from contextlib import suppress

import msgspec

from procguard.snapshots.storage.interface import Storage
from procguard.system.decoding import resolved

FILE = ".procguard-outliers"
GAP_STEPS = 1000
"""Outliers belong to one run until there is none for this many steps."""


class OutlierRuns:
    """Writes the outliers that one rank sees to ``FILE``, at most once in ``GAP_STEPS // 10`` steps."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._written_step: int | None = None

    def add(self, step: int) -> None:
        """Record that the update after ``step`` committed steps was an outlier. Does not block."""
        if self._written_step is None or not 0 <= step - self._written_step < GAP_STEPS // 10:
            self._written_step = step
            threading.Thread(target=self._write, args=(step,), name="procguard-outliers", daemon=True).start()

    def _write(self, step: int) -> None:
        with suppress(OSError):  # checkpoints report a broken disk
            first, last = latest_run(self._storage) or (step, step)
            if not first <= step <= last + GAP_STEPS:
                first = step
            self._storage.put(FILE, msgspec.json.encode([first, step]))


def latest_run(storage: Storage) -> tuple[int, int] | None:
    """Return the first and the last recorded step, or None if there is no intact record."""
    with suppress(OSError, msgspec.DecodeError):
        first, last = msgspec.json.decode(storage.read(FILE, 100), type=resolved(tuple[int, int]))
        return first, last
    return None
