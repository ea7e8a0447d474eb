"""The state of a loop's loaders at the instant from which a resume replays them. See ``journal``."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from procguard.adapters.torch.state.attributes import AttributesRecord, empty_record
from procguard.adapters.torch.state.data.journal import Journal
from procguard.adapters.torch.state.data.layers import Layers
from procguard.adapters.torch.state.data.records import JournalRecord, LoaderRecord, Slot, TurnsRecord
from procguard.adapters.torch.state.data.tracker import LoaderTracker, listening
from procguard.adapters.torch.state.data.turns import Turns
from procguard.adapters.torch.state.rng import generator_state

REREAD_MAX = 10_000
"""A resume reads at most this many batches of earlier epochs from iterators that it cannot move."""


class Context(NamedTuple):
    """The arguments of ``DataPosition`` that each tracker needs."""

    report_progress: Callable[[], None]
    generators: Sequence[Any]


@dataclass
class Origin:
    context: Context
    journal: Journal = field(default_factory=Journal)
    rng: dict[str, Any] | None = None
    wrappers: AttributesRecord = field(default_factory=empty_record)
    slots: list[Slot] = field(default_factory=list)
    turns: Turns | None = None
    """Those of the requests. The frameworks' own loaders need none."""
    is_truncated: bool = False
    """Whether the true origin was more than ``REREAD_MAX`` batches ago, or belonged to other loaders."""

    @classmethod
    def of(
        cls, layers: Layers, context: Context, *, is_one_shot: bool, turns: TurnsRecord | None = None
    ) -> Origin:
        """Return an origin at this instant."""
        return cls(
            context,
            Journal(is_custom=layers.is_custom, is_one_shot=is_one_shot),
            rng=generator_state(),
            wrappers=layers.wrappers.capture(lambda *_: True, declared=False),
            turns=Turns(layers.steering_objects(), context.generators, turns) if layers.is_custom else None,
        )

    def carry_over(self, trackers: Sequence[LoaderTracker]) -> None:
        """Add the passes that are under way."""
        for tracker in trackers:
            tracker.carry_over()
            self.journal.add(tracker)
        self.journal.carried = len(trackers)

    @contextmanager
    def request(self) -> Iterator[None]:
        turn = nullcontext() if self.turns is None else self.turns.calling(self.journal.requests)
        try:
            with listening(self.pass_begins), turn:
                yield
        finally:
            self.journal.request_ended()

    def pass_begins(self, tracker: LoaderTracker) -> None:
        tracker.first_batch.generators = self.context.generators
        tracker.report_progress = self.context.report_progress
        tracker.needs_stand_in = self.journal.is_one_shot
        self.journal.pass_begins(tracker)

    def save(self, idle: dict[int, LoaderRecord]) -> JournalRecord:
        journal = self.journal
        return JournalRecord(
            earlier_epochs=np.array(journal.epochs[:-1], dtype=np.int64),
            counts=np.array(journal.counts, dtype=np.int64),
            entries=[entry.index for entry in journal.entries],
            slots=self.slots,
            turns=None if self.turns is None else self.turns.save(),
            is_one_shot=journal.is_one_shot,
            is_regular=journal.is_regular,
            is_truncated=self.is_truncated,
            idle=idle,
        )


def caveat_of(origin: Origin, layers: Layers) -> str:
    """Return why a replay may not lead to the same batches, or an empty string."""
    journal = origin.journal
    has_gaps = origin.turns is not None and origin.turns.has_gaps
    is_untracked = layers.is_custom and not journal.counts and journal.requests > 1
    if any(tracker.has_overlapping_passes for tracker in journal.trackers):
        return "two iterators read the same DataLoader at a time. Give each its own DataLoader"
    if not all(tracker.is_ordered for tracker in journal.trackers):
        return "the order of the batches depends on timing. Create the DataLoader with in_order=True"
    if any(isinstance(kept, itertools.cycle) for kept in layers.kept_iterators()[1]):
        return (
            "itertools.cycle keeps batches, whose random augmentation no snapshot holds. Repeat the loader "
            "with `while True: yield from loader`"
        )
    if origin.is_truncated:
        return (
            "an iterator without state_dict() began too many epochs ago, or before the loaders were recreated"
        )
    if is_untracked and journal.is_one_shot:
        return (
            "the batches come from an iterator that was created before training and has no state_dict(). "
            f"A resume reads it again, with at most {REREAD_MAX:,} batches of earlier epochs, and without "
            "most of their random numbers. Read a DataLoader, and create its iterator on first use"
        )
    if is_untracked and layers.trackers:
        return "the training thread does not read the DataLoader itself. Use its num_workers to read ahead"
    if layers.is_custom and not journal.is_regular and (journal.has_spent_passes or has_gaps):
        return (
            "the code around the DataLoader drops, joins or buffers batches. Do that in the dataset or in "
            "collate_fn"
        )
    return ""
