"""Reads a *stream* (an ``IterableDataset``) in one process, and returns it to a batch after a restart.

A stream's ``state_dict()`` may omit something, such as a shuffle buffer. So a *bookmark* holds that state
together with evidence of what followed. With 16 samples per batch, ``fetch`` builds a bookmark over two
batches, and ``_try_bookmark`` retraces them in a resume:

| When | Training stores | A resume |
|---|---|---|
| After batch 16 | ``random``: the RNG state and the dataset's scalars | assigns them |
| | ``states``: the ``state_dict()`` | loads it |
| After batch 17 | ``checksums`` of that batch | compares them |
| | ``members``: the simple attributes | undoes what ``load_state_dict`` has left behind |
| Before batch 18 | ``later_rng``, if training draws from the same RNG | restores it |
| After batch 18 | ``checksums`` of that batch | compares them |
| | ``variables``, such as the size of a set of seen samples | compares them |

If everything matches, ``seek`` continues from batch 19 to the saved batch. Otherwise, it undoes the attempt,
and reads the stream from its start.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Any

from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.attributes import Attributes
from procguard.adapters.torch.state.data import stream_members, stream_variables
from procguard.adapters.torch.state.data.contents import checksums_of
from procguard.adapters.torch.state.data.records import Bookmark, RandomState
from procguard.adapters.torch.state.graph import ObjectGraph
from procguard.adapters.torch.state.object_values import ObjectEncoder, decoded

CHECKED_SAMPLES = 32
CHECKED_BATCHES_MIN = 2
INTERVAL_BATCHES = 16
FREE_COST_S = 0.02
OVERHEAD = 0.005
"""Bookmarks that cost more than ``FREE_COST_S`` are spaced out, to take this fraction of the time."""
REPLY_S = 0.5
_NEVER = inf
"""When the next bookmark is due if the stream has no working ``state_dict``."""


@dataclass
class Seek:
    """Asks a reader to move past ``batches`` batches. Repeat it until the reply ``is_done``."""

    batches: int
    bookmark: Bookmark | None
    head: int
    """How many of the first batches the reply contains. Accelerate pads its last batch with the first."""
    index: Any
    """What the loader's sampler yields for each batch."""


@dataclass
class SeekReply:
    batches: int = 0
    is_done: bool = False
    has_used_bookmark: bool = False
    head: list[Any] = field(default_factory=list)
    worker_state: Any = None
    problem: str = ""
    """Why the bookmark was not used."""


class _StateEncoder(ObjectEncoder):
    depth_max = 40  # the state of a Hugging Face dataset has a level for each transformation


class StreamReader:
    """Takes the place of the fetcher, which a ``DataLoader`` has in each process that loads samples.

    Args:
        open_fetcher: begins an iteration over ``dataset``, and returns its iterator and its fetch function.
        attributes: reads and assigns the attributes of the dataset and of the objects that it owns.
        read_random: returns the global RNG state, and the dataset's scalars and random number generators.
        shares_rng: whether training draws from the same global RNG between the batches.

    Attributes:
        new_bookmark: the bookmark that the last batch has completed, if any.
    """

    def __init__(
        self,
        dataset: Any,
        open_fetcher: Callable[[], tuple[Any, Callable[[Any], Any]]],
        attributes: Attributes,
        read_random: Callable[[], RandomState],
        *,
        shares_rng: bool,
        is_resuming: bool,
    ) -> None:
        self._dataset = dataset
        self._open_fetcher = open_fetcher
        self._attributes = attributes
        self._read_random = read_random
        self._shares_rng = shares_rng
        self._backup = stream_members.StreamBackup(attributes) if is_resuming else None
        self._iterator, self._fetch = open_fetcher()
        self._batches = 0
        self._first_numbers: set[str] | None = None
        """The numeric entries of ``_variables`` after the first batch. Bookmarks omit the unchanged ones."""
        self._seeking: Iterator[SeekReply] | None = None
        self.new_bookmark: Bookmark | None = None
        self._unfinished: Bookmark | None = None
        self._due_at = 0.0 if self._owners() else _NEVER
        self._cost_s = 0.0

    def _owners(self) -> dict[str, Any]:
        """Return the objects that have a ``state_dict``, by name.

        As in torchdata, the dataset, its iterator or both may hold the state.
        """
        owners = {"dataset": self._dataset}
        if self._iterator is not self._dataset:
            owners["iterator"] = self._iterator
        return {name: owner for name, owner in owners.items() if objects.has_state_dict(owner)}

    # --- training -----------------------------------------------------------------------------------

    def fetch(self, index: Any) -> Any:
        """Load the next batch, and begin or extend a bookmark if one is due."""
        self.new_bookmark = None
        is_due = self._batches and not self._batches % INTERVAL_BATCHES and time.monotonic() >= self._due_at
        if self._unfinished is None and is_due:
            self._run_or_disable(self._begin_bookmark)
        elif self._unfinished is not None and self._shares_rng:
            self._unfinished["later_rng"].append(rng.generator_state())
        batch = self._next(index)
        if self._unfinished is not None:
            # ``index`` has one item per sample, or is None if the loader does not batch.
            self._run_or_disable(lambda: self._extend_bookmark(batch, len(index or [None])))
        return batch

    def _next(self, index: Any) -> Any:
        batch = self._fetch(index)
        self._batches += 1
        if self._first_numbers is None and self._due_at < _NEVER:
            self._run_or_disable(self._record_first_numbers)
        return batch

    def _variables(self) -> set[str]:
        """Return ``name=summary`` for each variable. A summary is a number, a size or a checksum."""
        return set(stream_variables.summarize([self._dataset, self._iterator]))

    def _record_first_numbers(self) -> None:
        self._first_numbers = set(filter(stream_variables.is_number, self._variables()))

    def _run_or_disable(self, work: Callable[[], None]) -> None:
        """Do ``work`` for a bookmark, and add up its cost. An error turns bookmarks off for this reader."""
        began_at = time.thread_time()
        try:
            work()
        except Exception:  # noqa: BLE001  # the script itself may never call ``state_dict``
            self._unfinished = None
            self._due_at = _NEVER
        self._cost_s += time.thread_time() - began_at

    def _begin_bookmark(self) -> None:
        with rng.preserved():
            states = {name: owner.state_dict() for name, owner in self._owners().items()}
        encoder = _StateEncoder(ObjectGraph({}), copies=True)
        self._cost_s = 0.0
        self._unfinished = Bookmark(
            batch=self._batches,
            states=encoder.encode(states),
            random=self._read_random(),
            later_rng=[],
            members={},
            checksums=[],
            variables=[],
        )

    def _extend_bookmark(self, batch: Any, batch_size: int) -> None:
        bookmark = self._unfinished
        checksums = checksums_of(batch)
        assert bookmark is not None
        if not checksums:
            raise ValueError("nothing in the batch can be compared")
        if not bookmark["checksums"]:
            bookmark["members"] = stream_members.describe(self._attributes.graph)
        bookmark["checksums"].append(checksums)
        if len(bookmark["checksums"]) >= max(CHECKED_BATCHES_MIN, ceil(CHECKED_SAMPLES / batch_size)):
            # A local ``start = self.position`` is 0 throughout this iteration, but 256 in one that begins at
            # the bookmark. So numbers that have not changed since the first batch are not compared.
            bookmark["variables"] = sorted(self._variables().difference(self._first_numbers or ()))
            self.new_bookmark = bookmark
            self._unfinished = None
            self._due_at = time.monotonic() + (self._cost_s - FREE_COST_S) / OVERHEAD

    # --- resuming -----------------------------------------------------------------------------------

    def seek(self, request: Seek) -> SeekReply:
        """Move toward the requested batch for about ``REPLY_S``, so that the caller can report progress."""
        self._seeking = self._seeking or self._seek(request)
        reply = next(self._seeking)
        if reply.is_done:
            self._seeking = self._backup = None
        return reply

    def _seek(self, request: Seek) -> Iterator[SeekReply]:
        final = SeekReply(request.batches, is_done=True)
        first_rng = rng.generator_state()
        with suppress(StopIteration):  # the stream has become shorter, which the caller's checks report
            for _ in range(request.head):
                final.head.append(self._next(request.index))
            if request.bookmark is not None:
                try:
                    final.problem = self._try_bookmark(request.bookmark, request.index)
                except Exception as error:  # noqa: BLE001  # the script itself may never load a state
                    final.problem = f"leads to {error!r:.200}"
                final.has_used_bookmark = not final.problem
                if final.problem:
                    self._rewind()
                    self._iterator, self._fetch = self._open_fetcher()
                    rng.restore_generators(first_rng, step=0)
            reply_at = time.monotonic() + REPLY_S
            while self._batches < request.batches:
                self._next(request.index)
                if time.monotonic() >= reply_at:
                    yield SeekReply(self._batches, problem=final.problem)
                    reply_at = time.monotonic() + REPLY_S
        yield final

    def _rewind(self) -> None:
        """Drop the iterator, and return the stream to its state from before the iteration."""
        assert self._backup is not None
        # A generator's ``finally`` block may change the dataset, so it runs first.
        self._iterator = None
        self._fetch = lambda index: None
        self._batches = 0
        self._first_numbers = None
        self._backup.restore()

    def _try_bookmark(self, bookmark: Bookmark, index: Any) -> str:
        """Load a bookmark and check the next batches. Return what is wrong, or an empty string."""
        self._rewind()
        graph = self._attributes.graph
        states = decoded(bookmark["states"])
        # The record includes unchanged attributes. ``marks=False`` keeps them from counting as changed, which
        # would add them to every later snapshot.
        self._attributes.apply(bookmark["random"]["attributes"], marks=False)
        before = stream_members.describe(graph)
        if "dataset" in states:
            self._dataset.load_state_dict(states["dataset"])
        self._iterator, self._fetch = self._open_fetcher()
        if "iterator" in states:
            self._iterator.load_state_dict(states["iterator"])
        self._batches = bookmark["batch"]
        rng_states = [bookmark["random"]["rng"], *bookmark["later_rng"]]
        for number, expected in enumerate(bookmark["checksums"]):
            if number < len(rng_states):
                rng.restore_generators(rng_states[number], step=0)
            if checksums_of(self._next(index)) != expected:
                return "leads to other samples"
            if not number:
                # A generator reads the loaded position only at its first batch. Clear the position now, or
                # later epochs would begin there too.
                stream_members.remove_traces_of_load(graph, before, bookmark["members"])
        missing = set(bookmark["variables"]) - self._variables()
        return f"does not restore {min(missing).rpartition('=')[0]}" if missing else ""
