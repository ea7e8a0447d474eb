"""The *origin*: the instant from which a resume repeats a loop's ``iter`` and ``next`` calls (*requests*).

Suppose that a script's own (*custom*) wrapper picks one of two loaders at random for each batch.

1. When the epoch begins, ``Origin.of`` copies the RNG state and the wrapper's attributes.
2. Each request runs inside ``request``. The ``journal`` counts it, and each *pass* (iteration over a
   ``DataLoader``) that it begins. ``turns`` keeps the RNG state from which the wrapper has picked.
3. A snapshot stores the result of ``save``. ``DataPosition`` stores ``rng`` and ``wrappers`` next to it.
4. After a restart, ``Replay`` restores those two, creates an origin with the saved ``turns``, and repeats the
   requests. The loaders' *trackers* answer with dummies (*placeholders*) instead of loading trained batches.

``OriginChoice`` decides when to create a new origin. It applies ``REREAD_MAX``, and sets ``slots`` and
``is_truncated``. An origin is *one-shot* if an iterator that cannot start over, such as a generator, already
existed at that instant.
"""

from __future__ import annotations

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
    """The RNG state and the wrappers' attributes at the origin, and the journal of what has followed."""

    context: Context
    journal: Journal = field(default_factory=Journal)
    rng: dict[str, Any] | None = None
    wrappers: AttributesRecord = field(default_factory=empty_record)
    slots: list[Slot] = field(default_factory=list)
    """The attributes that held the iterator of an unfinished pass."""
    turns: Turns | None = None
    """The RNG states and epochs that single requests have used. Only custom wrappers need them."""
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
        """Add the passes that began before the origin, and whose iterators a wrapper has kept."""
        for tracker in trackers:
            tracker.carry_over()
            self.journal.add(tracker)
        self.journal.carried = len(trackers)

    @contextmanager
    def request(self) -> Iterator[None]:
        """Record the block as one request, with the passes that begin in it."""
        turn = nullcontext() if self.turns is None else self.turns.calling(self.journal.requests)
        try:
            with listening(self.pass_begins), turn:
                yield
        finally:
            self.journal.request_ended()

    def pass_begins(self, tracker: LoaderTracker) -> None:
        tracker.first_batch.generators = self.context.generators
        tracker.report_progress = self.context.report_progress
        # A placeholder is normally ``{}``, and the replay starts over with real batches if a wrapper raises
        # on it. A generator that has raised is finished, so it gets copies of one real batch from the start.
        tracker.needs_real_placeholder = self.journal.is_one_shot
        self.journal.pass_begins(tracker)

    def save(self, idle: dict[int, LoaderRecord]) -> JournalRecord:
        """Return the record. ``idle`` has the loaders without a pass since the origin, by layer index."""
        journal = self.journal
        return JournalRecord(
            epochs=np.array(journal.epochs, dtype=np.int64),
            counts=np.array(journal.counts, dtype=np.int64),
            entries=[entry.index for entry in journal.entries],
            slots=self.slots,
            turns=None if self.turns is None else self.turns.save(),
            is_one_shot=journal.is_one_shot,
            is_regular=journal.is_regular,
            is_truncated=self.is_truncated,
            idle=idle,
        )
