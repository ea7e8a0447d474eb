"""The requests of a training loop since its *origin*, and the passes that have served them.

The origin is the start of the latest epoch that inherited no iterator with a hidden position, such as a
generator. For most loaders, that is the current epoch. A resume repeats the requests since the origin. Each
pass that they begin takes the next entry of the journal, whichever loader it belongs to.

A *request* is one ``iter`` or ``next`` call of the loop, and a *pass* is one iteration over a ``DataLoader``.
The *wrappers* between the two may read ahead. So the repetition, or *replay*, really loads the last few
batches of a pass, and yields dummies (*placeholders*) for the rest. If the counts suggest that a wrapper
filters or caches batches, the replay loads all of them.

``Origin.request`` calls ``pass_begins`` and ``request_ended``. A *tracker* counts the batches of one loader,
and ``LOOKAHEAD`` is the most batches that a wrapper is assumed to hold.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace

from procguard.adapters.torch.state.attributes import empty_record
from procguard.adapters.torch.state.data.records import LoaderRecord
from procguard.adapters.torch.state.data.tracker import LoaderTracker
from procguard.adapters.torch.state.data.worker_log import LOOKAHEAD


@dataclass(eq=False)
class Entry:
    """A pass that a resume really repeats, because it is its loader's latest, or has only just ended."""

    index: int
    """The place of the pass in ``Journal.counts``."""
    tracker: LoaderTracker
    total_before: int
    """The tracker's ``total`` when the pass was added."""
    last_request: int
    """The number of the latest request that has taken a batch."""
    held: int = 0
    """How many batches the wrappers have taken and not delivered, if each request delivers one."""
    lookahead: int | None = None
    """The value of ``held`` after the loader's first batch."""
    ended: LoaderRecord | None = None
    """Set when the loader begins another pass."""
    resumed: LoaderRecord | None = None
    """The saved record, if a replay has begun this pass."""


class Journal:
    """Follows the requests and passes, and decides which batches a resume loads again.

    Args:
        is_custom: whether a wrapper is not a known framework's, and so may do anything with the batches.
        is_one_shot: whether an iterator with a hidden position existed at the origin, so that a replay
            cannot start over.

    Attributes:
        epochs: the number of requests in each epoch. The first one is ``iter``, and the others are ``next``.
        counts: how many batches each pass has yielded. A pass without an entry is *spent*.
        is_regular: whether the wrappers take batches at a steady rate, and so neither filter nor pack them.
    """

    def __init__(self, *, is_custom: bool = False, is_one_shot: bool = False) -> None:
        self.is_custom = is_custom
        self.is_one_shot = is_one_shot
        self.epochs = array("q", [0])
        self.requests = 0
        self.counts = array("q")
        self.carried = 0
        """How many of the passes began before the origin."""
        self.entries: list[Entry] = []
        self.is_regular = True
        self._pending = deque[LoaderRecord | int]()
        """The saved passes that a replay has yet to begin. An integer is the length of a spent pass."""
        self._merges_passes = False

    @property
    def trackers(self) -> list[LoaderTracker]:
        return [entry.tracker for entry in self.entries if entry.ended is None]

    @property
    def has_spent_passes(self) -> bool:
        return len(self.entries) < len(self.counts)

    def begin_epoch(self) -> None:
        if self.epochs[-1]:
            self.epochs.append(0)

    def take_first_request(self, other: Journal, first_pass: int) -> None:
        """Begin with the latest request of ``other``, which has begun its passes from ``first_pass`` on."""
        self.requests = self.epochs[0] = 1
        self.counts = other.counts[first_pass:]
        self.entries = [
            replace(entry, index=entry.index - first_pass, last_request=0)
            for entry in other.entries
            if entry.index >= first_pass
        ]

    def expect(self, passes: Iterable[LoaderRecord | int], *, merges_passes: bool) -> None:
        """Prepare a replay. A record without a journal has merged the passes of each loader into one."""
        self._pending = deque(passes)
        self._merges_passes = merges_passes

    def pass_begins(self, tracker: LoaderTracker) -> None:
        """Add the pass that a loader is beginning. In a replay, give its tracker the next saved pass."""
        previous = next((entry for entry in reversed(self.entries) if entry.tracker is tracker), None)
        saved = self._take_pending(is_repeated=previous is not None)
        if isinstance(saved, int):
            tracker.spent = saved
            self.counts.append(saved)
            return
        if previous is not None:
            self._end(previous)
        entry = self.add(tracker)
        if previous is not None:
            entry.held += previous.held
            entry.lookahead = previous.lookahead
        if saved is not None:
            tracker.resume = entry.resumed = saved

    def add(self, tracker: LoaderTracker) -> Entry:
        """Add a pass, which may have begun before the origin."""
        entry = Entry(len(self.counts), tracker, tracker.total, self.requests)
        self.entries.append(entry)
        self.counts.append(0)
        return entry

    def pass_was_repeated(self, count: int) -> None:
        """Account for a pass that the restarted script has finished before the replay."""
        self._take_pending(is_repeated=False)
        self.counts.append(count)

    def _take_pending(self, *, is_repeated: bool) -> LoaderRecord | int | None:
        """Return the next saved pass: its record, its length if it is spent, or None if none applies."""
        if not self._pending:
            return None
        saved = self._pending[0]
        # A record without ``current_pass`` was saved between passes. Like a merged record, it belongs to a
        # loader that has not begun a pass in this replay.
        is_for_first_pass = self._merges_passes or (isinstance(saved, dict) and not saved["current_pass"])
        return None if is_repeated and is_for_first_pass else self._pending.popleft()

    def _end(self, entry: Entry) -> None:
        """Keep the record of a pass whose loader begins another, since wrappers may hold its last batches."""
        self._count(entry)
        if self.counts[entry.index]:
            entry.ended = self._record(entry, self._ahead(entry) if self.is_regular else None)
            # The record of the loader's latest pass has the current attributes.
            entry.ended["attributes"] = empty_record()
            entry.ended["has_ended"] = True
        else:
            self.entries = [other for other in self.entries if other.tracker is not entry.tracker]

    def take_stock(self) -> None:
        """Count the batches that one request has taken from each open pass, and has delivered."""
        for entry in self.entries:
            if entry.ended is None:
                self._count(entry)
                self._deliver(entry)

    def request_ended(self) -> None:
        self.take_stock()
        self.requests += 1
        self.epochs[-1] += 1
        self.entries = list(filter(self._is_needed, self.entries))

    def _count(self, entry: Entry) -> None:
        if taken := entry.tracker.total - entry.total_before - self.counts[entry.index]:
            self.counts[entry.index] += taken
            entry.held += taken
            entry.last_request = self.requests

    def _deliver(self, entry: Entry) -> None:
        """Assume that one held batch has reached the loop. A growing remainder is irregular."""
        if not entry.held:
            return
        entry.held -= 1
        if entry.lookahead is None:
            entry.lookahead = entry.held
        # The training loop may itself hold one more batch.
        if entry.held > min(entry.lookahead, LOOKAHEAD - 1):
            self.is_regular = False

    def _is_needed(self, entry: Entry) -> bool:
        """Return whether a resume may need real batches of this pass. Otherwise, it becomes spent."""
        if entry.ended is None:
            is_alive = entry.tracker.loader() is not None or entry.tracker.iterator() is not None
            is_recent = self.requests - entry.last_request <= LOOKAHEAD + 1
            return is_alive or is_recent or entry.tracker.is_first_batch_kept
        later = (
            other for other in self.entries if other.tracker is entry.tracker and other.index > entry.index
        )
        # Until later passes have filled the wrappers' lookahead, they may still hold batches of this pass.
        return sum(self.counts[other.index] for other in later) < LOOKAHEAD

    def save(self, trained: int, untrained: int, *, may_skip: bool) -> list[LoaderRecord]:
        """Return the records of the entries, after the loop has received this many batches of its epoch."""
        # If each loader has had one pass and given one batch per request, the counts show exactly how many
        # batches the wrappers hold. Otherwise, ``_ahead`` assumes the most.
        is_one_to_one = len(self.epochs) == 1 and all(
            0 <= count - trained <= LOOKAHEAD for count in self.counts
        )
        is_one_to_one &= len(self.trackers) == len(self.counts) and not self.is_one_shot
        may_skip &= is_one_to_one or (self.is_regular and untrained < LOOKAHEAD)
        may_skip &= all(tracker.can_skip for tracker in self.trackers)
        records = []
        for entry in self.entries:
            ahead = self._ahead(entry) if may_skip else None
            if ahead is not None and is_one_to_one:
                ahead = self.counts[entry.index] - trained
            records.append(entry.ended or self._record(entry, ahead))
        return records

    def _ahead(self, entry: Entry) -> int | None:
        """Return how many of its last batches a pass must load again, or None for all."""
        # A wrapper such as ``itertools.cycle`` would keep the placeholders. It may also keep copies, which
        # shows only once it no longer reads the loader.
        is_idle = self.requests - entry.last_request > 1 and not self.is_one_shot and len(self.epochs) == 1
        may_be_cached = self.is_custom and (entry.tracker.is_first_batch_kept or is_idle)
        if may_be_cached or not entry.tracker.can_skip:
            return None
        return min(LOOKAHEAD, self.counts[entry.index], entry.tracker.loaded)

    def _record(self, entry: Entry, ahead: int | None) -> LoaderRecord:
        received = self.counts[entry.index] - (ahead or 0)
        return entry.tracker.save(received, ahead, may_reload=self.is_custom)
