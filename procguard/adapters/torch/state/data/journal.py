"""Counts what a training loop has taken from its loaders, and decides which batches a resume loads again.

A *request* is one ``iter`` or ``next`` call of the loop, and a *pass* is one iteration over a ``DataLoader``.
The journal counts both from the *origin*, usually the start of the epoch. Take a wrapper that prefetches one
batch. ``Origin`` calls ``pass_begins`` when it opens the loader, and ``request_ended`` after each request::

    request      epochs   counts   held by the wrapper
    iter         [1]      [0]      0
    1st next     [2]      [2]      1
    10th next    [11]     [11]     1

``save`` now has the loader's tracker store that the last batch must be reloaded. After a restart, a *replay*
passes that record to ``expect``, and repeats the 11 requests. The loader yields 10 dummies (*placeholders*),
and then the real batch that the wrapper held. No placeholder may reach training, so if the counts suggest
that a wrapper filters, packs or caches batches, all are reloaded.

``while True: yield from loader`` adds a pass whenever the loader runs out. Once no wrapper can hold a batch
of an old pass, that pass is *spent*: only its count is kept, and a replay yields that many placeholders. A
wrapper is assumed to hold at most ``LOOKAHEAD`` batches.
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
    first_held: int | None = None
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
        """How many passes began before the origin, as in an iterator that is kept. Set by ``Origin``."""
        self.entries: list[Entry] = []
        self.is_regular = True
        self._pending = deque[LoaderRecord | int]()
        """The saved passes that a replay has yet to begin. An integer is the length of a spent pass."""
        self._has_one_record_per_loader = False

    @property
    def trackers(self) -> list[LoaderTracker]:
        return [entry.tracker for entry in self.entries if entry.ended is None]

    @property
    def has_spent_passes(self) -> bool:
        return len(self.entries) < len(self.counts)

    # --- counting -------------------------------------------------------------------------------------

    def begin_epoch(self) -> None:
        if self.epochs[-1]:
            self.epochs.append(0)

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
            entry.first_held = previous.first_held
        if saved is not None:
            tracker.resume = entry.resumed = saved

    def add(self, tracker: LoaderTracker) -> Entry:
        """Add a pass, which may have begun before the origin."""
        entry = Entry(len(self.counts), tracker, tracker.total, self.requests)
        self.entries.append(entry)
        self.counts.append(0)
        return entry

    def _end(self, entry: Entry) -> None:
        """Keep the record of a pass whose loader begins another, since wrappers may hold its last batches."""
        self._count(entry)
        if self.counts[entry.index]:
            uses_placeholders = self.is_regular and not self._needs_all_batches(entry)
            entry.ended = self._record(entry, self._most_held(entry) if uses_placeholders else None)
            # The record of the loader's latest pass has the current attributes.
            entry.ended["attributes"] = empty_record()
            entry.ended["has_ended"] = True
        else:
            # The pass was dropped unread, as by a second ``iter``. It is spent, and so are the loader's
            # earlier passes.
            self.entries = [other for other in self.entries if other.tracker is not entry.tracker]

    def request_ended(self) -> None:
        self.take_stock()
        self.requests += 1
        self.epochs[-1] += 1
        self.entries = list(filter(self._is_needed, self.entries))

    def take_stock(self) -> None:
        """Count the batches that one request has taken from each open pass, and has delivered."""
        for entry in self.entries:
            if entry.ended is None:
                self._count(entry)
                self._deliver(entry)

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
        if entry.first_held is None:
            entry.first_held = entry.held
        # The training loop may itself hold one more batch.
        if entry.held > min(entry.first_held, LOOKAHEAD - 1):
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

    def take_first_request(self, other: Journal, first_pass: int) -> None:
        """Begin with the latest request of ``other``, which has begun its passes from ``first_pass`` on.

        This is for an origin that moves to the start of an epoch only after that epoch's ``iter``.
        """
        self.requests = self.epochs[0] = 1
        self.counts = other.counts[first_pass:]
        self.entries = [
            replace(entry, index=entry.index - first_pass, last_request=0)
            for entry in other.entries
            if entry.index >= first_pass
        ]

    # --- saving ---------------------------------------------------------------------------------------

    def save(self, trained: int, untrained: int, *, may_skip: bool) -> list[LoaderRecord]:
        """Return the record of each entry.

        Args:
            trained: how many batches of this epoch belong to completed steps.
            untrained: how many more the loop has fetched, and must get again after a resume.
            may_skip: False if the wrappers cannot pass on placeholders, so that all batches are reloaded.
        """
        # Placeholders are safe only if the batches that have yet to be trained on are reloaded. Their number
        # must thus be known exactly, or be bounded by ``LOOKAHEAD``. None reloads the whole pass.
        is_one_to_one = self._is_one_to_one(trained)
        is_within_lookahead = self.is_regular and untrained < LOOKAHEAD
        uses_placeholders = (
            may_skip
            and (is_one_to_one or is_within_lookahead)
            and all(tracker.can_skip for tracker in self.trackers)
        )
        records = []
        for entry in self.entries:
            if not uses_placeholders or self._needs_all_batches(entry):
                reloaded = None
            elif is_one_to_one:
                reloaded = self.counts[entry.index] - trained
            else:
                reloaded = self._most_held(entry)
            records.append(entry.ended or self._record(entry, reloaded))
        return records

    def _is_one_to_one(self, trained: int) -> bool:
        """Return whether each loader has had one pass, and has given one batch per request.

        The counts then show exactly how many batches the wrappers hold.
        """
        return (
            self._began_in_this_epoch()
            and len(self.trackers) == len(self.counts)
            and all(0 <= count - trained <= LOOKAHEAD for count in self.counts)
        )

    def _began_in_this_epoch(self) -> bool:
        """Return whether the wrappers' iteration began in this epoch, unlike an endless generator's."""
        return len(self.epochs) == 1 and not self.is_one_shot

    def _needs_all_batches(self, entry: Entry) -> bool:
        """Return whether a wrapper may cache the pass, or its loader cannot skip, as with a DataPipe."""
        # ``itertools.cycle`` would cache the placeholders. It shows by keeping the first batch alive. A cache
        # of copies shows only once the requests no longer read the loader. That weaker sign counts only if
        # reloading is limited to this epoch.
        is_no_longer_read = self.requests - entry.last_request > 1 and self._began_in_this_epoch()
        may_be_cached = self.is_custom and (entry.tracker.is_first_batch_kept or is_no_longer_read)
        return may_be_cached or not entry.tracker.can_skip

    def _most_held(self, entry: Entry) -> int:
        """Return how many batches the wrappers hold at most. Those that a replay skipped do not count."""
        return min(LOOKAHEAD, self.counts[entry.index], entry.tracker.loaded)

    def _record(self, entry: Entry, reloaded: int | None) -> LoaderRecord:
        """Return a record with which a replay loads the last ``reloaded`` batches, or all for None."""
        received = self.counts[entry.index] - (reloaded or 0)
        return entry.tracker.save(received, ahead=reloaded, may_reload=self.is_custom)

    # --- replaying ------------------------------------------------------------------------------------

    def expect(self, passes: Iterable[LoaderRecord | int], *, merges_passes: bool) -> None:
        """Prepare a replay. Each pass that begins takes the next of ``passes``, whichever its loader is.

        ``merges_passes`` is for a position from an older release, or from another number of ranks. That has
        one record per loader, not one per pass.
        """
        self._pending = deque(passes)
        self._has_one_record_per_loader = merges_passes

    def pass_was_repeated(self, count: int) -> None:
        """Account for a pass that the restarted script has finished before the replay."""
        self._take_pending(is_repeated=False)
        self.counts.append(count)

    def _take_pending(self, *, is_repeated: bool) -> LoaderRecord | int | None:
        """Return the next saved pass: its record, its length if it is spent, or None if none applies."""
        if not self._pending:
            return None
        saved = self._pending[0]
        # A record without ``current_pass`` was saved between passes. It too belongs to a
        # loader that has not begun a pass in this replay.
        is_for_first_pass = self._has_one_record_per_loader or (
            isinstance(saved, dict) and not saved["current_pass"]
        )
        return None if is_repeated and is_for_first_pass else self._pending.popleft()
