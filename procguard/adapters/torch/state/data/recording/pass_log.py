"""Counts the batches of one *pass* (iteration) over a ``DataLoader``, and keeps the states to repeat it.

A *draw* takes the indices of one batch from the sampler. Suppose that the loop has trained on 10 batches, a
prefetching wrapper holds one more, and the workers are loading another four. Then ``yielded`` is 11 and
``drawn`` is 15. ``save(skipped=10, ...)`` stores the state (RNGs, and attributes of the dataset) from

- the start of the pass, and before draw 0, at which most samplers shuffle;
- before draws 10 to 14. Training has used the RNG since, so they would otherwise differ after a restart.

The *replay* after a restart makes draws 0 to 9 without loading samples (``is_skipping``), and yields a dummy
(*placeholder*) for each. A *stream* (an ``IterableDataset``) has no indices, so ``StreamLog`` keeps its
position.

``LoaderTracker`` sets ``turns``, and counts ``placeholders_left`` down. There are fewer placeholders than
skipped draws if the pass began in an earlier epoch.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch.distributed as dist

from procguard.adapters.torch.state.data.recording.loader_states import LoaderStates
from procguard.adapters.torch.state.data.records import (
    INDEX_CHECK,
    PassRecord,
    RandomState,
    StreamRecord,
)
from procguard.adapters.torch.state.data.stream_log import StreamLog
from procguard.adapters.torch.state.data.turns import Turns
from procguard.adapters.torch.state.data.workers import is_cheap
from procguard.adapters.torch.state.graph import Node


class PassLog:
    """Follows the current pass of one loader. ``LoaderTracker`` calls ``begin`` for each new pass.

    ``lookahead`` is the most batches that a wrapper is assumed to hold.
    """

    def __init__(self, states: LoaderStates, *, workers: int, is_stream: bool, lookahead: int) -> None:
        self._states = states
        self._is_stream = is_stream
        self.readers = workers or 1
        """How many processes load samples."""
        ranks = dist.get_world_size() if dist.is_initialized() else 1
        self._history = (lookahead + 1) * ranks if is_stream else lookahead
        """How many yielded batches a resume may have to load again. One rank can read a stream for all."""
        self._may_read_ahead = not (workers or is_stream)
        """Whether a wrapper may load samples in this process before the training loop wants them."""
        self._has_read_ahead = False

        self.replayed: PassRecord | None = None
        """The saved pass that this pass repeats, after a restart."""
        self.drawn = 0
        self.yielded = 0
        """The batches that were loaded, or skipped by a replay."""
        self.placeholders_left = 0
        self.check = [0, 0]
        """Checksums of the indices and of a stream's latest batch, which a replay must reproduce."""
        self.turns: Turns | None = None
        """Restores the RNG state and the epoch from which a custom sampler reshuffles in mid-pass."""
        self._before_draw: dict[int, RandomState] = {}

    @property
    def is_skipping(self) -> bool:
        return self.replayed is not None and self.drawn < self.replayed["skipped"]

    def begin(self, replayed: PassRecord | None) -> None:
        self.replayed = replayed
        self._start = self._states.read_all()
        self._before_draw = {}
        self.yielded = 0
        self.drawn = 0
        self.check = [0, 0]
        self.placeholders_left = 0 if replayed is None else replayed["placeholders"]
        saved_stream = None if replayed is None else replayed.get("stream")
        self.stream = StreamLog(self.readers, self._history, saved_stream)
        self.turns = None

    def draw(self, next_index: Callable[[], Any]) -> Any:
        """Record the current state, and return the sampler's next indices."""
        if not self.drawn:
            self._before_draw[0] = self._states.read_all()
        elif not self.is_skipping:
            # This runs for every batch, so it copies only *cheap* members: RNGs and the dataset's scalars. A
            # batch that was read ahead is loaded again, and needs the dataset's other changes undone too.
            selector = _is_cheap_or_changed if self._may_read_ahead else is_cheap
            self._before_draw[self.drawn] = self._states.read_cheap(selector, declared=self._may_read_ahead)
        try:
            with nullcontext() if self.turns is None else self.turns.calling(self.drawn):
                index = next_index()
        finally:
            if self.turns is not None and self.drawn in self.turns:
                self.check[INDEX_CHECK] = 0  # a resume may lack the inputs of the earlier reshuffles
            self.drawn += 1
        self.check[INDEX_CHECK] = zlib.crc32(repr(index).encode(), self.check[INDEX_CHECK])
        return index

    def batch_loaded(self) -> None:
        self.yielded += 1
        for number in [draw for draw in self._before_draw if 0 < draw < self.yielded - self._history]:
            del self._before_draw[number]

    def observe_wrappers(self, received: int, ahead: int | None) -> None:
        """Make later draws cheaper if the loop has ``received`` batches, and no wrapper was ``ahead``."""
        if ahead:
            self._has_read_ahead = True
        if received and not self._has_read_ahead:
            self._may_read_ahead = False

    def save(self, *, skipped: int, placeholders: int, head: int) -> PassRecord:
        """Return the record for a replay that loads none of the first ``skipped`` batches."""
        draws = {
            number: state for number, state in self._before_draw.items() if number == 0 or number >= skipped
        }
        record = PassRecord(
            start=self._states.stored(self._start),
            draws={number: self._states.stored(state) for number, state in draws.items()},
            skipped=skipped,
            placeholders=placeholders,
            stream=self.stream_record(skipped, head),
            check=list(self.check),
        )
        if self.turns is not None:
            record["turns"] = self.turns.save()
        return record

    def stream_record(self, skipped: int, head: int = 0) -> StreamRecord | None:
        """Return a stream's position after ``skipped`` batches. A replay still loads the first ``head``."""
        if not (self._is_stream and skipped):
            return None
        stream = self.stream.save(skipped, head)
        stream["bookmarks"] = [self._states.stored_bookmark(bookmark) for bookmark in stream["bookmarks"]]
        return stream


def _is_cheap_or_changed(node: Node, value: Any, has_changed: bool) -> bool:
    return (has_changed and node.is_data) or is_cheap(node, value, has_changed)
