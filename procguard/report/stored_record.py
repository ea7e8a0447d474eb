"""One node's access to its launch's record in the checkpoint directory.

A *launch* is one run of ``procguard-run``, and its *record* holds its incidents and lost time. The directory
has one record per launch, under a name such as ``000000002-5f3a9c01``. No launcher is given that name.
``look_up`` reads the newest record, say number 2, and finds one of three cases:

- It is this launch's, which another node has begun. This node uses the same name.
- It is that of an earlier launch. This launch becomes number 3.
- It is that of another job that may still be running. This launch gets no name for now, and stores nothing.

``writer`` decides whether and when to write. Methods that take a storage can block, and raise ``OSError``.
"""

from __future__ import annotations

import time

from msgspec.structs import replace

from procguard.report import store
from procguard.report.launch_state import LaunchState
from procguard.report.page import render_page
from procguard.report.record import LaunchRecord, Outcome
from procguard.report.totals import build_report
from procguard.snapshots.storage.interface import Storage

IN_USE_S = 30.0
"""An unfinished record that is more recent than this may be that of a running job."""


class StoredRecord:
    """Finds and writes the stored copy of the record that ``launch`` keeps in memory."""

    def __init__(self, launch: LaunchState) -> None:
        self.name = ""
        """The launch's name in the directory. While it is empty, nothing may be written."""
        self.serial = 0
        """The number of the last write. Writes alternate between two files, and readers take the higher."""
        self.written_at = launch.origin
        self._launch = launch
        self._earlier: dict[str, LaunchRecord | None] = {}

    def look_up(self, storage: Storage) -> Outcome | None:
        """Set ``name``, and load what the directory knows of this launch and of the previous one.

        Return this launch's outcome, if another node has already stored it.
        """
        launch = self._launch
        names = store.launch_names(storage)
        newest = store.read_launch(storage, names[-1]) if names else None
        self.name = store.next_name(names)
        self.serial = 0
        if newest is None:
            return None
        outcome = newest.outcome  # ``merge`` can clear it
        with launch.lock:
            is_own = launch.builder.merge(newest)  # adds what this node has missed of its own launch
            if is_own:
                launch.copy_details(newest)
            has_trained = launch.builder.record.first_commit_at is not None
        previous: LaunchRecord | None = newest
        # A record that was written after this launcher started is not that of the previous launch either.
        if is_own or newest.updated_at >= launch.began_at:
            previous = store.read_launch(storage, names[-2]) if len(names) > 1 else None
        if is_own:
            self.continue_from(names[-1], newest)
        elif outcome is None and launch.now() - newest.updated_at < IN_USE_S and not has_trained:
            self.name = ""  # a launch that is rejected, because the directory is in use, must not change it
        if previous is not None:
            launch.previous_step = previous.interrupted_step
            launch.earlier_launches_s = previous.earlier_launches_s + previous.productive_s
        return outcome if is_own else None

    def continue_from(self, name: str, stored: LaunchRecord) -> None:
        """Make the next write supersede ``stored``."""
        self.name = name
        self.serial = stored.serial

    def write(self, storage: Storage) -> LaunchRecord:
        """Store the launch's current record, and return it."""
        record = self._launch.current()
        record.serial = self.serial + 1
        record.outcome = self._launch.outcome
        store.write_launch(storage, self.name, record)
        self.serial += 1
        self.written_at = time.monotonic()
        return record

    def amended(self, final: LaunchRecord) -> LaunchRecord:
        """Return ``final`` under the next serial number, with the alerts that were delivered since."""
        self.serial += 1
        return replace(final, serial=self.serial, delivered=self._launch.delivered)

    def earlier_names(self, storage: Storage) -> list[str]:
        return [name for name in store.launch_names(storage) if name != self.name]

    def cache_earlier(self, storage: Storage, names: list[str]) -> None:
        """Read the records of earlier launches for ``render``, unless that has been done."""
        for name in {*names} - self._earlier.keys():
            self._earlier[name] = store.read_launch(storage, name)

    def render(self, directory: str, earlier_names: list[str], final: LaunchRecord) -> bytes:
        """Return the HTML report on the earlier launches and this one."""
        report = build_report(directory, [*map(self._earlier.get, earlier_names), final])
        return render_page(report).encode()
