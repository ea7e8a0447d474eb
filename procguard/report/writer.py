"""The thread that stores a launch's record in the checkpoint directory, and finally its HTML report.

A *launch* is one run of ``procguard-run``, and its *record* holds its incidents and lost time. Every launcher
keeps the record in memory and runs this thread, but only one, the *writer*, stores it. With nodes A and B:

1. A is the default writer. It stores the record after each incident, and otherwise every 3 s.
2. B is preempted. It leaves a small file (``share``), from which A learns that B was not lost in a failure.
3. B returns, and the job ends. ``Recorder`` calls ``finish`` on both nodes. A stores the outcome and
   ``report.html``. B reads that final record, so that both print the same summary.

If A is lost, B becomes the writer. With replicas, the lighthouse appoints it. Without replicas, it takes a
lease on the stored record (see ``writer_takeover``).

``_launch.builder`` builds the record in memory. ``_stored`` is its stored copy, whose ``serial`` numbers the
writes. ``Recorder`` sets ``_launch.is_orphaned`` on a spare that no longer sees the job running.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from enum import Enum, auto
from pathlib import Path

from msgspec.structs import replace

from procguard.containment.parts import REPORT
from procguard.errors import UsageError
from procguard.report import store
from procguard.report.full_disk import hold_lock
from procguard.report.launch_state import LaunchState
from procguard.report.node_events import EventReader, write_event
from procguard.report.record import LaunchRecord, NodeEvent
from procguard.report.stored_record import StoredRecord
from procguard.report.writer_takeover import WriterTakeover
from procguard.snapshots.storage.failures import NO_SPACE
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.text import printable
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)

POLL_S = 0.4
WRITE_S = 3.0
"""The interval between writes while nothing but commits happens."""
FINISH_TIMEOUT_S = 5.0
WRITER_WAIT_S = 3.0
"""How long an exiting node waits for the writer's final record, in order to print the same summary."""


class _Role(Enum):
    READER = auto()
    CHOSEN_WRITER = auto()
    """The default writer, or its successor in a job with replicas."""
    LEASE_HOLDER = auto()
    """Writes in place of a lost node, for as long as the newest write is its own."""


class RecordWriter:
    """Runs the thread on one node.

    Args:
        launch: the record in memory.
        directory: returns the checkpoint directory, or an empty string while it is unknown.
        is_default_writer: true on one node. Without replicas, it is the one that has seen most of the launch.
    """

    def __init__(
        self, launch: LaunchState, directory: Callable[[], str], is_default_writer: Callable[[], bool]
    ) -> None:
        # ``Recorder`` sets these in a job with replicas.
        self.has_replicas = False
        self.is_lighthouse_reachable = False
        self.is_appointed_by_lighthouse = False

        # ``Recorder`` reads these.
        self.is_writing = False
        """Whether this node has turned out to be the writer, in either role."""
        self.final: LaunchRecord | None = None
        """The last stored record, once the launch has ended."""
        self.page = ""
        """The path or URL of the report, once the launch has ended."""

        self._launch = launch
        self._directory = directory
        self._is_default_writer = is_default_writer
        self._stop = threading.Event()
        self._finished = threading.Event()
        self._stored = StoredRecord(launch)
        self._takeover = WriterTakeover(launch, self._stored, WRITE_S, is_exiting=self._stop.is_set)
        self._event_reader = EventReader()
        self._sharing: threading.Thread | None = None
        self._awaits_writer = False
        self._has_warned = False
        self._full_disk_lock = ExitStack()
        self._thread = start_thread("procguard-report", self._run)

    # --- while the launch runs

    @REPORT.function(even_if_off=True)
    def _run(self) -> None:
        try:
            REPORT.keep_running(self._keep_syncing, self._stop)
        finally:
            self._full_disk_lock.close()
            self._finished.set()
        with suppress(OSError, ValueError, UsageError):
            self._store_end_for_lost_writer()

    def _keep_syncing(self) -> None:
        """Call ``_sync`` after each change, every ``WRITE_S``, and once more at the end."""
        last_setup = None
        last_content = None
        due_at = 0.0
        is_last = False
        while not is_last:
            is_last = self._stop.wait(POLL_S)
            directory = self._directory()
            builder = self._launch.builder
            cursor = builder.cursor  # advances with every event but an ordinary commit
            is_chosen = self.is_appointed_by_lighthouse or self._is_default_writer()
            setup = (directory, is_chosen, builder)
            # A successor needs the step time, to account for the steps after the last write, and the
            # delivered alerts, in order not to post them again.
            has_step_time = builder.record.timed_steps > 0
            content = (cursor, has_step_time, self._launch.delivered)
            has_events = bool(cursor.feed)
            if not (directory and (has_events or self._launch.is_orphaned)):
                self.is_writing = is_chosen
            elif is_last or setup != last_setup or content != last_content or time.monotonic() >= due_at:
                if setup != last_setup:
                    self._stored.name = ""  # look it up again, because another node may have written since
                last_setup = setup
                last_content = content
                due_at = time.monotonic() + WRITE_S
                try:
                    self.is_writing = self._sync(directory, is_chosen=is_chosen, is_last=is_last)
                    self._full_disk_lock.close()
                except (OSError, ValueError, UsageError) as error:
                    self._warn(getattr(error, "strerror", "") or str(error))
                    self.is_writing = is_chosen
                    if getattr(error, "errno", None) in NO_SPACE:
                        with self._full_disk_lock.pop_all():
                            hold_lock(Path(directory), self._full_disk_lock)

    def _sync(self, directory: str, *, is_chosen: bool, is_last: bool) -> bool:
        """Read what other nodes have stored, and write if this node is the writer. Return whether it is."""
        location = locate(directory)
        if is_last and self._stored.serial and isinstance(location, Path) and not location.is_dir():
            return is_chosen  # the script has removed its checkpoints, so do not create the directory again
        storage = storage_at(location, store.RETRY_S)
        role = self._decide_role(storage, is_chosen=is_chosen, is_last=is_last)
        writes = role is not _Role.READER
        if not self._stored.name:  # another job is using the directory, or this spare has no record yet
            return writes
        # A reader needs the shared events only to explain an interruption. That includes the one ahead: a new
        # lighthouse will report a node as lost that has left on request while no lighthouse was running.
        awaits_lighthouse = self.has_replicas and not (self.is_lighthouse_reachable or is_last)
        is_interrupted = self._launch.builder.record.pause is not None
        if writes or awaits_lighthouse or is_interrupted:
            self._read_shared_events(storage, prunes=writes)
        page = store.page_name(storage) if is_last else ""
        if writes:
            self._write(storage, directory, page, role)
        if is_last:
            self.page = str(location / page)
            if not writes and self._awaits_writer:
                self.final = self._await_final_record(storage)
        return writes

    def _decide_role(self, storage: Storage, *, is_chosen: bool, is_last: bool) -> _Role:
        """Look the launch up if necessary, and let the stored record confirm or overrule ``is_chosen``."""
        has_finished = is_last and self._launch.outcome == "finished"
        if has_finished and self.has_replicas and not (is_chosen or self.is_lighthouse_reachable):
            # The lighthouse's node has either stored the end and exited, or was lost too late to be replaced.
            is_chosen = self._stored.look_up(storage) != "finished"
        elif not (self._stored.name or self._launch.is_orphaned):
            self._stored.look_up(storage)

        if self._launch.is_orphaned:  # a spare that sees no round, so all nodes that trained may be lost
            writes = self._takeover.try_as_spare(storage)
        elif self.has_replicas:
            writes = is_chosen
        elif is_chosen:
            writes = self._takeover.confirm_role(storage, frozen_after_s=2 * WRITE_S)
        else:
            writes = self._takeover.try_as_member(storage, was_writing=self.is_writing)
        if not writes:
            return _Role.READER
        return _Role.CHOSEN_WRITER if is_chosen else _Role.LEASE_HOLDER

    def _write(self, storage: Storage, directory: str, page: str, role: _Role) -> None:
        """Store the record. The last write also renders the report into the file ``page``."""
        record = self._stored.write(storage)
        self._takeover.wrote(record, renews_lease=role is _Role.LEASE_HOLDER)
        if self._stored.serial == 1:
            store.prune(storage)
        # Earlier launches are read in advance, because a preempted job has little time to exit.
        earlier_names = self._stored.earlier_names(storage)
        self._stored.cache_earlier(storage, earlier_names)
        if page:
            self.final = record
            storage.put(page, self._stored.render(directory, earlier_names, record))

    def share(self, event: NodeEvent) -> None:
        """Store a failure or departure on this node for the other nodes to read, without blocking."""
        self._sharing = start_thread("procguard-report", self._share, event)

    @REPORT.function(even_if_off=True)
    def _share(self, event: NodeEvent) -> None:
        with suppress(OSError, ValueError, UsageError):  # the writer warns of a failing directory
            write_event(self._storage(), event)

    def _read_shared_events(self, storage: Storage, *, prunes: bool) -> None:
        # A preempted job has no time to read the departures of all its nodes.
        events = self._event_reader.read(
            storage,
            since=self._launch.builder.record.began_at,
            only_failures=self._launch.outcome == "stopped",
            prunes=prunes,
        )
        # Nodes that share this host cannot be told apart, so one's departure must not excuse another's loss.
        own = "departure", (socket.gethostname(),)
        with self._launch.lock:
            self._launch.departed.update(event.token for event in events if event.kind == "departure")
            self._launch.node_events.extend(event for event in events if (event.kind, event.hosts) != own)
            self._launch.add_node_events(self._launch.builder.record, is_final=False)

    # --- at the end of the launch

    def finish(self, *, awaits_writer: bool) -> None:
        """Make the last write, and wait a limited time for it.

        With ``awaits_writer``, a reader waits for the writer's last write. Set it if the whole job ends.
        """
        self._awaits_writer = awaits_writer
        self._stop.set()
        if not self._finished.wait(FINISH_TIMEOUT_S):
            self._warn(f"no response within {FINISH_TIMEOUT_S:g} s")
        elif self._sharing is not None:
            self._sharing.join(FINISH_TIMEOUT_S)

    def _await_final_record(self, storage: Storage) -> LaunchRecord | None:
        launch = self._launch
        deadline = time.monotonic() + WRITER_WAIT_S
        while time.monotonic() < deadline:
            _, stored = store.newest_launch(storage)
            if stored and stored.outcome == launch.outcome and stored.updated_at >= launch.began_at:
                return stored
            time.sleep(POLL_S / 4)
        return None

    def _store_end_for_lost_writer(self) -> None:
        """Without replicas, store the end if the writer was lost so recently that no node has replaced it."""
        may_job_have_ended = self._launch.outcome == "stopped" or self._awaits_writer
        lacks_final_record = self.page and not (self.is_writing or self.final)
        if self.has_replicas or not (may_job_have_ended and lacks_final_record):
            return
        directory = self._directory()
        storage = storage_at(locate(directory), store.RETRY_S)
        if self._takeover.try_at_exit(storage, poll_s=POLL_S / 4):
            self._write(storage, directory, store.page_name(storage), _Role.LEASE_HOLDER)

    def amend_delivered(self) -> None:
        """Add the alerts that the webhook has received after ``finish`` to the final record."""
        if self.is_writing and self.final is not None:
            start_thread("procguard-report", self._rewrite_final).join(FINISH_TIMEOUT_S)

    def amend_facts(self) -> None:
        """Add what became known after ``finish``, such as the last checkpoint, to the record and the page."""
        if not self.is_writing or self.final is None or self.final.facts == self._launch.facts:
            return
        storage = self._storage()
        stored = store.read_launch(storage, self._stored.name)
        if stored is not None and stored.updated_at == self.final.updated_at:  # no node has continued it
            self.final = replace(self.final, facts=self._launch.facts)
            earlier_names = self._stored.earlier_names(storage)
            content = self._stored.render(self._directory(), earlier_names, self.final)
            storage.put(store.page_name(storage), content)
            self._rewrite_final()

    @REPORT.function(even_if_off=True)
    def _rewrite_final(self) -> None:
        assert self.final is not None
        record = self._stored.amended(self.final)
        try:
            store.write_launch(self._storage(), self._stored.name, record)
        except (OSError, ValueError, UsageError) as error:
            self._warn(getattr(error, "strerror", "") or str(error))

    def close(self) -> None:
        """Wait for ``_store_end_for_lost_writer``. In ``finish``, that would delay the last checkpoint."""
        if self._finished.is_set():
            self._thread.join(2 * WRITE_S + FINISH_TIMEOUT_S)

    def _storage(self) -> Storage:
        return storage_at(locate(self._directory()), store.RETRY_S)

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("%s", printable(f"Cannot write the job's report to {self._directory()}: {problem}"))
