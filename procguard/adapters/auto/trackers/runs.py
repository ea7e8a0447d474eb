"""``Runs``: the tracker runs of this process, and their positions as a part of the job's state.

A *run* is an experiment tracker's record. Say that a script logs one entry per step, and crashes at step 70:

1. The snapshot of step 60 has called ``save``, which recorded the run's *position*: 60 entries.
2. After the restart, the tracker's patch passes the 70 stored entries to ``history``. Each is reduced to its
   *identity*, which is its step and the names of its metrics. ``load`` moves the history to position 60.
3. The script repeats steps 61 to 70. For each, ``is_new`` uses up one stored entry with the same identity,
   and the patch drops the repeat. Step 71 has no match, and is logged.

The ``Ledger`` holds what must survive without a snapshot, such as the runs' IDs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypedDict
from weakref import WeakKeyDictionary

from procguard.adapters.auto.mode import Training
from procguard.adapters.auto.trackers.errors import tolerating_errors
from procguard.adapters.auto.trackers.history import History
from procguard.adapters.auto.trackers.ledger import Ledger
from procguard.containment.parts import TRACKERS
from procguard.snapshots.storage.locations import Location


class RunsRecord(TypedDict):
    positions: dict[str, int]
    closed: list[str]


class Runs:
    """The state that all trackers' patches share. They call ``is_new`` before they log an entry.

    Attributes:
        histories: the entries of each open run, by a key that is the same after a restart.
        history_by_writer: the history of each object that writes to a file.
        flush_before_snapshot: the function that flushes each such object.
        tracker_state: what a tracker's patch keeps about its runs, under keys that begin with its name.
        has_ended: a test for each run that may still be open, by its key in the ledger.
    """

    record_type = RunsRecord

    def __init__(self, directory: Location) -> None:
        self.ledger = Ledger(directory)
        self.histories: dict[str, History] = {}
        self.history_by_writer = WeakKeyDictionary[Any, History]()
        self.flush_before_snapshot = WeakKeyDictionary[Any, Callable[[Any], None]]()
        self.tracker_state: dict[str, Any] = {}
        self.has_ended: dict[str, Callable[[], bool]] = {}
        self._loaded: dict[str, int] = {}
        self._training: Training | None = None
        self._has_trained = False

    def history(self, key: str, earlier: Iterable[Hashable]) -> History:
        """Return a run's history, and create it on the first call.

        ``earlier`` has the identities of the entries in the run. Only the first call reads it.
        """
        if key not in self.histories:
            self.histories[key] = History(earlier)
            self._move(key)
        return self.histories[key]

    def is_new(self, history: History, identity: Hashable) -> bool:
        """Return whether the tracker should get this entry, and if so, count it."""
        # A resume is repeating the hooks that began its epoch, which logged their entries before the
        # snapshot.
        if self._training and self._training.is_repeating and history.length:
            return False
        # Outside a training, only an interrupted job repeats itself. A finished job that is run again may
        # evaluate something else under the same names.
        may_repeat = self._training is not None or self.ledger.was_unfinished
        if may_repeat and history.match(identity):
            return False
        history.append()  # only counts it, since only the entries of earlier processes can match
        return True

    @contextmanager
    def following(self, training: Training) -> Iterator[None]:
        """Include the positions in a training's snapshots, and mark the job as unfinished."""
        training.parts["trackers"] = self
        self._training = training
        self._has_trained = False
        has_failed = False
        self.ledger.set_unfinished(True)
        try:
            yield
            self._has_trained = True
        except Exception:
            has_failed = True
            raise
        finally:
            self._training = None
            # With this, the next launch can detect that the user has deleted checkpoints.
            self.ledger.note_last_checkpoint(has_failed=has_failed)

    def script_ended(self, *, is_certain: bool = True) -> None:
        if self._has_trained and self.ledger.exists():  # a script may delete its checkpoint directory
            self.ledger.record_end(is_certain=is_certain)

    @TRACKERS.function(otherwise={"positions": {}, "closed": []})
    def layout(self) -> RunsRecord:
        """Stand in for ``save`` when a resume needs only the record's form, so that nothing is flushed."""
        return {"positions": {}, "closed": []}

    @TRACKERS.function(otherwise={"positions": {}, "closed": []})
    def save(self) -> RunsRecord:
        """Flush the writers, and return the positions and the closed runs for a snapshot.

        The steps before a snapshot do not run again, so their entries must leave the buffers now.
        """
        for writer, flush in list(self.flush_before_snapshot.items()):
            with tolerating_errors(type(writer).__name__):
                flush(writer)
        # A script may open one run per epoch. After a resume, its next run must not continue a closed one.
        for key in [key for key, has_ended in list(self.has_ended.items()) if has_ended()]:
            self.ledger.closed.add(key)
            del self.has_ended[key]
        positions = self._loaded | {key: history.save() for key, history in list(self.histories.items())}
        return {"positions": positions, "closed": sorted(self.ledger.closed)}

    @TRACKERS.function(otherwise=[])
    def load(self, record: RunsRecord) -> list[str]:
        self._loaded = record["positions"]
        self.ledger.closed.update(record["closed"])
        for key in list(self.histories):
            self._move(key)
        return []

    def _move(self, key: str) -> None:
        """Move a history past the entries that the script does not repeat."""
        history = self.histories[key]
        before_snapshot = self._loaded.get(key, 0)
        # If the user has gone back to an older checkpoint on purpose, the repeated steps are logged again.
        before_going_back = self.ledger.abandoned_entries(key, history.length)
        history.move_to(max(before_snapshot, before_going_back))
