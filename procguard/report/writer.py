"""Stores a launch's record from a thread while this node is the *writer*, and takes over from a lost one.

Every launcher runs this thread, but only one writes to the checkpoint directory:

- Normally, the launcher's ``is_writer`` decides. With replicas, the lighthouse appoints a successor.
- Without replicas, another node of the attempt continues a record that has stopped changing. See
  ``writer_lease``.
- If all nodes that trained are lost, an *orphaned* spare inherits the record in the same way.

The last write adds the HTML page. The other nodes read that final record, so that all print one summary.

An *attempt* is one start of the workers. Each node builds its own record in ``launch.builder``, from a *feed*
of events: the lighthouse's with replicas, and otherwise its own. ``builder.merge`` adds the history that this
node has missed from a stored record, and returns whether that record is of the same launch. A spare is
orphaned while no round runs. It *inherits* the whole stored record, because it has seen no training.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from msgspec.structs import replace

from procguard.errors import UsageError
from procguard.report import store
from procguard.report.builder import RecordBuilder
from procguard.report.console.wording import event_line
from procguard.report.launch_state import LaunchState
from procguard.report.node_events import EventReader, write_event
from procguard.report.page import render_page
from procguard.report.record import LaunchRecord, NodeEvent, Outcome
from procguard.report.totals import build_report
from procguard.report.writer_lease import WriterLease, is_interrupted, is_same_attempt
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.text import printable
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)

POLL_S = 0.4
IN_USE_S = 30.0
"""An unfinished record that is more recent than this may be that of a running job."""
WRITE_S = 3.0
"""The interval between writes while nothing but commits happens."""
FINISH_TIMEOUT_S = 5.0
WRITER_WAIT_S = 3.0
"""How long an exiting node waits for the writer's final record, in order to print the same summary."""


class RecordWriter:
    """The storage's side of a ``Recorder``, which describes the arguments.

    Attributes:
        has_feed: whether the events come from a lighthouse. If so, ``is_answered`` is whether it responds,
            and ``is_appointed`` whether it has made this node the writer.
        final: the last stored record, once the launch has ended.
        page: the path or URL of the report, once the launch has ended.
    """

    def __init__(
        self, launch: LaunchState, directory: Callable[[], str], is_writer: Callable[[], bool]
    ) -> None:
        self.has_feed = False
        self.is_answered = False
        self.is_appointed = False
        self.is_writing = False
        self.final: LaunchRecord | None = None
        self.page = ""
        self._launch = launch
        self._directory = directory
        self._is_writer = is_writer
        # A spare waits longer, because any node that has trained knows more.
        self._member_lease = WriterLease(2 * WRITE_S)
        self._spare_lease = WriterLease(5 * WRITE_S)
        self._event_reader = EventReader()
        self._sharing: threading.Thread | None = None
        self._awaits_writer = False
        self._has_warned = False
        self._name = ""
        """The launch's name in ``store``.

        Empty until it is chosen, or while another job has the directory.
        """
        self._serial = 0
        """The number of the last write. Of a record's two stored copies, the higher number counts."""
        self._written_at = launch.origin
        self._earlier: dict[str, LaunchRecord | None] = {}
        self._stop = threading.Event()
        self._finished = threading.Event()
        self._thread = start_thread("procguard-report", self._run)

    def share(self, event: NodeEvent) -> None:
        """Store an event for the other nodes to read, without blocking."""
        self._sharing = start_thread("procguard-report", self._share, event)

    def finish(self, *, awaits_writer: bool) -> None:
        """Make the last write, or with ``awaits_writer`` read that of another node. The wait is limited."""
        self._awaits_writer = awaits_writer
        self._stop.set()
        if not self._finished.wait(FINISH_TIMEOUT_S):
            self._warn(f"no response within {FINISH_TIMEOUT_S:g} s")
        elif self._sharing is not None:
            self._sharing.join(FINISH_TIMEOUT_S)

    def close(self) -> None:
        """Wait out a lost writer. ``finish`` does not, because that would delay the last checkpoint."""
        if self._finished.is_set():
            self._thread.join(2 * WRITE_S + FINISH_TIMEOUT_S)

    def amend_delivered(self) -> None:
        """Add the alerts that were delivered after ``finish`` to the final record."""
        if self.is_writing and self.final is not None:
            start_thread("procguard-report", self._amend_final).join(FINISH_TIMEOUT_S)

    def amend_facts(self) -> None:
        """Add the facts that were set after ``finish`` to the final record and the page."""
        if not self.is_writing or self.final is None or self.final.facts == self._launch.facts:
            return
        storage = storage_at(locate(self._directory()), store.RETRY_S)
        stored = store.read_launch(storage, self._name)
        if stored is not None and stored.updated_at == self.final.updated_at:  # no node has continued it
            self.final = replace(self.final, facts=self._launch.facts)
            names = [name for name in store.launch_names(storage) if name != self._name]
            report = build_report(self._directory(), [*map(self._earlier.get, names), self.final])
            storage.put(store.page_name(storage), render_page(report).encode())
            self._amend_final()

    def _run(self) -> None:
        try:
            self._keep_writing()
        finally:
            self._finished.set()
        with suppress(OSError, ValueError, UsageError):
            self._ensure_end_is_stored()

    def _keep_writing(self) -> None:
        """Call ``_store`` after each change, every ``WRITE_S``, and once more at the end."""
        last_role = None
        last_content = None
        due_at = 0.0
        is_last = False
        while not is_last:
            is_last = self._stop.wait(POLL_S)
            directory = self._directory()
            builder = self._launch.builder
            cursor = builder.cursor
            writes = self.is_appointed or self._is_writer()
            role = (directory, writes, builder)
            # A successor needs the step time to account for the steps after the last write.
            content = (cursor, builder.record.timed_steps > 0, self._launch.delivered)
            has_changed = role != last_role or content != last_content
            # The cursor is the builder's position in its feed. Without a feed, nothing has been recorded.
            has_record = directory and (cursor.feed or self._launch.is_orphaned)
            if has_record and (is_last or has_changed or time.monotonic() >= due_at):
                # Another node may have written in the meantime, so ``_store`` must look the launch up again.
                if role != last_role:
                    self._name = ""
                last_role = role
                last_content = content
                due_at = time.monotonic() + WRITE_S
                try:
                    writes = self._store(directory, writes, is_last)
                except (OSError, ValueError, UsageError) as error:
                    self._warn(getattr(error, "strerror", "") or str(error))
                self.is_writing = writes
            elif not has_record:
                self.is_writing = writes

    def _share(self, event: NodeEvent) -> None:
        with suppress(OSError, ValueError, UsageError):  # the writer warns of a failing directory
            write_event(storage_at(locate(self._directory()), store.RETRY_S), event)

    def _read_node_events(self, storage: Storage, *, prunes: bool) -> None:
        """Add the failures and departures that single nodes have witnessed, and stored with ``share``."""
        # A preempted job has no time to read the departures of all its nodes.
        events = self._event_reader.read(
            storage,
            self._launch.builder.record.began_at,
            only_failures=self._launch.outcome == "stopped",
            prunes=prunes,
        )
        # Nodes that share this host cannot be told apart, so one's departure must not excuse another's loss.
        own = "departure", (socket.gethostname(),)
        with self._launch.lock:
            self._launch.node_events.extend(event for event in events if (event.kind, event.hosts) != own)
            self._launch.add_node_events(self._launch.builder.record, is_final=False)

    def _amend_final(self) -> None:
        assert self.final is not None
        self._serial += 1
        record = replace(self.final, serial=self._serial, delivered=self._launch.delivered)
        try:
            store.write_launch(storage_at(locate(self._directory()), store.RETRY_S), self._name, record)
        except (OSError, ValueError, UsageError) as error:
            self._warn(getattr(error, "strerror", "") or str(error))

    def _store(self, directory: str, writes: bool, is_last: bool) -> bool:
        """Store the record if this node is the writer, and otherwise read what the other nodes have stored.

        Return whether this node is the writer, which the stored record can overrule.
        """
        location = locate(directory)
        if is_last and self._serial and isinstance(location, Path) and not location.is_dir():
            return writes  # the script has removed its checkpoints
        storage = storage_at(location, store.RETRY_S)
        if (
            is_last
            and self.has_feed
            and not (writes or self.is_answered)
            and self._launch.outcome == "finished"
        ):
            # The lighthouse is gone, and its host may have been lost too late for a takeover.
            writes = self._find_launch(storage) != "finished"
        elif not (self._name or self._launch.is_orphaned):
            self._find_launch(storage)
        # A node that was not appointed can still become the writer below, through a lease. It keeps that role
        # for as long as the newest write is its own.
        is_by_lease = not writes
        if self._launch.is_orphaned:
            writes = self._inherits(storage)
        elif not self.has_feed:
            writes = self._is_still_writer(storage) if writes else self._replaces_lost_writer(storage)
        if not self._name:
            return writes
        # The next lighthouse will take the nodes that leave in the meantime for lost.
        awaits_lighthouse = self.has_feed and not (self.is_answered or is_last)
        # ``pause`` is set while training is interrupted, which another node's event may explain.
        if writes or awaits_lighthouse or self._launch.builder.record.pause is not None:
            self._read_node_events(storage, prunes=writes)
        page = store.page_name(storage) if is_last else ""
        if writes:
            self._write(storage, directory, page, is_by_lease=is_by_lease)
        if is_last:
            self.page = str(location / page)
        if is_last and not writes and self._awaits_writer:
            self.final = self._await_final_record(storage)
        return writes

    def _write(self, storage: Storage, directory: str, page: str, *, is_by_lease: bool) -> None:
        """Store the record. The last write also renders the report into the file ``page``."""
        record = self._launch.current()
        record.serial = self._serial + 1
        record.outcome = self._launch.outcome
        store.write_launch(storage, self._name, record)
        for lease in self._member_lease, self._spare_lease:
            lease.wrote(record if is_by_lease else None)
        self._serial = self._serial + 1
        self._written_at = time.monotonic()
        if self._serial == 1:
            store.prune(storage)
        # Earlier launches are read in advance, because a preempted job has little time to exit.
        names = [name for name in store.launch_names(storage) if name != self._name]
        for name in {*names} - self._earlier.keys():
            self._earlier[name] = store.read_launch(storage, name)
        if page:
            self.final = record
            report = build_report(directory, [*map(self._earlier.get, names), record])
            storage.put(page, render_page(report).encode())

    def _is_still_writer(self, storage: Storage) -> bool:
        """Return False if another node has recorded the launch's end since this node's last write.

        While this node was frozen, another one may have continued the record, or recorded its end.
        """
        was_frozen = self._name and time.monotonic() - self._written_at > 2 * WRITE_S
        stored = store.read_launch(storage, self._name) if was_frozen else None
        if stored is None or stored.serial <= self._serial:
            return True
        if stored.outcome is None:
            self._serial = stored.serial  # otherwise that copy would hide the next one
        return stored.outcome is None

    def _replaces_lost_writer(self, storage: Storage) -> bool:
        """Follow the stored record during an interruption, and return whether to continue it."""
        if not (self.is_writing or is_interrupted(self._launch.builder.record, self._launch.now())):
            return False
        name, stored = store.newest_launch(storage)
        if stored is None or not is_same_attempt(self._launch.builder.record, stored):
            return False
        is_leaving = self._launch.signaled_at is not None or self._stop.is_set()
        # A record has no ``members`` between attempts. While this node waits for the next one, a writer that
        # has stored the outcome "stopped" has only left, and the launch continues.
        awaits_round = not (self._launch.builder.record.members or is_leaving)
        writes = self._member_lease.should_write(stored, time.monotonic(), awaits_round=awaits_round)
        with self._launch.lock:
            if writes and not self.is_writing:
                self._launch.builder.merge(stored)
            if writes:
                self._name = name
                self._serial = stored.serial
                self._adopt(stored)
            else:
                self._launch.builder.record.facts = stored.facts
                self._launch.add_delivered(stored.delivered)
        return writes

    def _inherits(self, storage: Storage) -> bool:
        """Return whether this spare continues the record, because no node that trained is left to do so."""
        launch = self._launch
        (name, stored) = store.newest_launch(storage)
        # Inherit only the record of a job that has started workers, and was running when this spare arrived.
        if stored is None or not stored.attempt or stored.updated_at < launch.began_at - IN_USE_S:
            return False
        writes = self._spare_lease.should_write(stored, time.monotonic())
        loss = ""
        with launch.lock:
            if not launch.is_orphaned:  # a round has formed during the read
                return False
            if writes and not launch.builder.is_inherited:
                launch.builder = RecordBuilder(uuid4().hex)
                loss = launch.builder.inherit(stored, launch.now())
                launch.previous_step = stored.previous_step
                launch.earlier_launches_s = stored.earlier_launches_s
                launch.add_delivered(stored.delivered)
            # Another node has written the record since, so drop the inherited copy.
            elif not writes and launch.builder.is_inherited:
                launch.builder = RecordBuilder(uuid4().hex)
        if writes:
            self._name = name
            self._serial = stored.serial
        if loss:
            _log.warning("%s", event_line(stored.step, loss).text)
        return writes

    def _ensure_end_is_stored(self) -> None:
        """Store the end if the writer was lost so recently that no node has replaced it."""
        launch = self._launch
        # A node awaits the writer only if the whole job ends, and not if it leaves on its own.
        has_ended = launch.outcome == "stopped" or self._awaits_writer
        if self.has_feed or self.is_writing or self.final or not (self.page and has_ended):
            return
        directory = self._directory()
        stopped_at = launch.signaled_at or launch.ended_at or 0.0
        storage = storage_at(locate(directory), store.RETRY_S)
        # Watch the stored record until it shows a live writer, or its lease expires.
        first = None
        while True:
            name, stored = store.newest_launch(storage)
            if stored is None or stored.outcome or not is_same_attempt(launch.builder.record, stored):
                return
            first = first or stored
            if stored.updated_at >= stopped_at or stored.updated_at != first.updated_at:  # it has a writer
                return
            if self._member_lease.should_write(stored, time.monotonic()):
                break
            time.sleep(POLL_S / 4)
        with launch.lock:
            launch.builder.merge(stored)
            self._adopt(stored)
        self._name = name
        self._serial = stored.serial
        self._write(storage, directory, store.page_name(storage), is_by_lease=True)

    def _adopt(self, stored: LaunchRecord) -> None:
        """Take what only the previous writer knew. Call this with the lock held."""
        own = self._launch.builder.record
        own.facts = stored.facts
        own.warnings = stored.warnings
        own.launched_at = stored.launched_at
        self._launch.add_delivered(stored.delivered)

    def _await_final_record(self, storage: Storage) -> LaunchRecord | None:
        deadline = time.monotonic() + WRITER_WAIT_S
        while time.monotonic() < deadline:
            for name in store.launch_names(storage)[-1:]:
                stored = store.read_launch(storage, name)
                if (
                    stored
                    and stored.outcome == self._launch.outcome
                    and stored.updated_at >= self._launch.began_at
                ):
                    return stored
            time.sleep(POLL_S / 4)
        return None

    def _find_launch(self, storage: Storage) -> Outcome | None:
        """Choose the name under which to store this launch, if any, and return its stored outcome."""
        names = store.launch_names(storage)
        stored = store.read_launch(storage, names[-1]) if names else None
        self._name = store.next_name(names)
        self._serial = 0
        if stored is None:
            return None
        outcome = stored.outcome
        with self._launch.lock:
            is_own = self._launch.builder.merge(stored)
            if is_own:
                self._adopt(stored)
            has_trained = self._launch.builder.record.first_commit_at is not None
        # The previous launch is the newest stored one, unless that is this launch.
        previous: LaunchRecord | None = stored
        if is_own or stored.updated_at >= self._launch.began_at:  # the writer's node may have started sooner
            previous = store.read_launch(storage, names[-2]) if len(names) > 1 else None
        if is_own:
            self._name = names[-1]
            self._serial = stored.serial
        elif outcome is None and self._launch.now() - stored.updated_at < IN_USE_S and not has_trained:
            self._name = ""  # a launch that is rejected, because the directory is in use, must not change it
        if previous is not None:
            self._launch.previous_step = previous.interrupted_step
            self._launch.earlier_launches_s = previous.earlier_launches_s + previous.productive_s
        return outcome if is_own else None

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("%s", printable(f"Cannot write the job's report to {self._directory()}: {problem}"))
