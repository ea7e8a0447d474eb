"""Checks in a resume that a dataset is unchanged, by loading the first batch of the saved pass again.

A *pass* is one iteration over a loader. During training, ``LoaderTracker`` calls ``requested`` with that
batch's indices and RNG state, and ``arrived`` with the batch. After a restart, ``compare`` loads the same
indices from the same state, and compares the checksums.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state import findings, rng
from procguard.adapters.torch.state.attributes import Attributes, AttributesRecord
from procguard.adapters.torch.state.data import contents
from procguard.adapters.torch.state.data.records import FirstBatchRecord, RandomState
from procguard.adapters.torch.state.data.workers import Worker
from procguard.containment.error_log import skipping_unusual_values
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class FirstBatch:
    """Records the first batch of one loader's latest pass.

    Errors in checksums and reloads are ignored, because unusual data must not end a healthy job.

    Attributes:
        generators: those of the script, from which a dataset may draw without owning them. ``origin`` sets
            them, so that a reload leaves them unchanged.
    """

    def __init__(self, attributes: Attributes) -> None:
        self.generators: Sequence[Any] = ()
        self._attributes = attributes
        self._requested: FirstBatchRecord | None = None
        """The record whose batch has not arrived yet. With its checksums, it becomes ``_loaded``."""
        self._loaded: FirstBatchRecord | None = None
        self._is_of_this_pass = False

    def begin_pass(self, *, is_replayed: bool) -> None:
        self._requested = None
        # A replay continues the saved pass after a restart, so that pass's first batch stays valid.
        self._is_of_this_pass &= is_replayed

    def requested_in_process(self, index: Any) -> None:
        self.requested(index, RandomState(rng=rng.generator_state(), attributes=self._dataset_state()), None)

    def requested(self, index: Any, state: RandomState | None, base_seed: int | None) -> None:
        with suppress(TypeError):
            text = contents.index_as_text(index)
            self._requested = FirstBatchRecord(
                index=text, state=state, base_seed=base_seed, checksums=[], selection=None
            )

    def arrived(self, batch: Any) -> None:
        record, self._requested = self._requested, None
        if record is not None:
            with skipping_unusual_values():
                record["checksums"] = contents.checksums_of(batch)
                self._loaded = record
                self._is_of_this_pass = True

    def save(
        self, stored: Callable[[RandomState], RandomState], *, is_in_pass: bool
    ) -> FirstBatchRecord | None:
        """Return the record, or None if nothing can be compared. ``stored`` shrinks its RNG state."""
        if self._loaded is None or not self._loaded["checksums"]:
            return None
        record = self._loaded.copy()
        record["state"] = record["state"] and stored(record["state"])
        with skipping_unusual_values():
            # The dataset may have changed since that pass, so also store which rows it selects now.
            if not (is_in_pass and self._is_of_this_pass):
                record["selection"] = contents.selection_of(self._attributes.graph)
            return record
        return None

    def compare(self, loader: DataLoader[Any], saved: FirstBatchRecord) -> None:
        """Load the saved batch again, and report to ``findings`` whether it is the same.

        Call when the dataset is as it was when the saved pass got its workers.
        """
        is_same = None
        # ``base_seed`` is None without workers. A worker's RNG state does not fit the main process, or vice
        # versa.
        if bool(loader.num_workers) != (saved["base_seed"] is not None):
            return
        with skipping_unusual_values():
            # A record has a ``selection`` of rows only if its pass had ended. An epoch hook may since have
            # changed how those rows are loaded, so a difference in the same rows proves nothing (None).
            selection = saved["selection"]
            has_same_rows = selection and selection == contents.selection_of(self._attributes.graph)
            load = partial(self._load, loader, saved)
            is_same = contents.is_reproduced(saved["checksums"], load, loader.num_workers)
            if has_same_rows and not is_same:
                is_same = None
        if is_same is False:
            _log.warning(
                "The training data has other contents than before the restart. If each process splits or "
                "samples the dataset differently, validation samples may now be trained on"
            )
            findings.data_compared(False)
        elif is_same:
            findings.data_compared(True)
            self._loaded = saved
            self._is_of_this_pass = saved["selection"] is None

    def _load(self, loader: DataLoader[Any], saved: FirstBatchRecord, workers: int) -> list[int]:
        with rng.preserved(self.generators):
            return _load_in_worker(loader, saved, workers) if workers else self._load_here(loader, saved)

    def _load_here(self, loader: DataLoader[Any], saved: FirstBatchRecord) -> list[int]:
        attributes = self._attributes
        before = self._dataset_state()
        assert saved["state"] is not None
        try:
            attributes.apply(saved["state"]["attributes"])
            rng.restore_generators(saved["state"]["rng"], 0)
            (batch,) = contents.loader_of_one_batch(loader, saved["index"], collate_fn=loader.collate_fn)
            return contents.checksums_of(batch)
        finally:
            attributes.find_changes()
            attributes.apply(attributes.changed_part(before))

    def _dataset_state(self) -> AttributesRecord:
        return self._attributes.capture(lambda node, *_: node.is_data, declared=True)


def _load_in_worker(loader: DataLoader[Any], saved: FirstBatchRecord, workers: int) -> list[int]:
    # Worker 0 loads the first batch. Without a saved state, it starts from the base seed.
    worker = Worker(loader, {} if saved["state"] is None else {0: saved["state"]})
    single = contents.loader_of_one_batch(
        loader,
        saved["index"],
        num_workers=workers,
        collate_fn=worker.collate,
        worker_init_fn=worker.initialize,
        multiprocessing_context=loader.multiprocessing_context,
        timeout=loader.timeout,
    )
    ((batch, _),) = loaders.SeededIterator(single, lambda drawn: saved["base_seed"] or 0)
    return contents.checksums_of(batch)
