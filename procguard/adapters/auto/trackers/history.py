"""``History``: recognizes the entries that a restarted script logs for a second time.

A resumed job repeats the steps after its snapshot, whose metrics an experiment tracker may already have.
``Runs`` keeps one history per tracker run, and drops each entry that matches an earlier one. It stores the
result of ``save`` in each snapshot, and passes it to ``move_to`` in a resume.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Hashable, Iterable


class History:
    """The entries of one run, in the order in which they were logged.

    An entry is identified by its names and its step. Values do not count, because timings and the results of
    GPUs vary. Scripts also log without a step, or with one step many times, so each earlier entry matches
    only once, and only if it was logged after the snapshot that the job has resumed.

    Attributes:
        position: how many entries a job without failures would have logged by now.
        length: how many entries the run has.
    """

    def __init__(self, earlier: Iterable[Hashable] = ()) -> None:
        self.position = 0
        self.length = 0
        self._first_repeatable = 0
        self._lock = threading.RLock()
        self._unmatched: dict[Hashable, list[int]] = {}
        """For each identity, the positions of the earlier entries that the script has not repeated yet."""
        for identity in earlier:
            self._unmatched.setdefault(identity, []).append(self.length)
            self.length += 1
        self._earlier_length = self.length

    def move_to(self, position: int) -> None:
        """Declare that the script does not log the first ``position`` entries again."""
        with self._lock:
            self.position = min(position, self.length)
            self._first_repeatable = self.position

    def save(self) -> int:
        """Return the position. Once the script has passed the earlier entries, it repeats none of them."""
        with self._lock:
            if self.position >= self._earlier_length:
                self._unmatched.clear()
            return self.position

    def match(self, identity: Hashable) -> bool:
        """Return whether an earlier process has logged this entry, and use up that match."""
        with self._lock:
            indices = self._unmatched.get(identity, [])
            found = bisect_left(indices, self._first_repeatable)
            if found == len(indices):
                return False
            self.position = max(self.position, indices.pop(found) + 1)
            return True

    def append(self) -> None:
        """Count a new entry."""
        with self._lock:
            self.length += 1
            self.position = self.length
