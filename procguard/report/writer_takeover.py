"""Replaces a lost writer in a job without replicas.

The *writer* is the one node that stores the launch's *record* of incidents, every 3 s. Each rendezvous round
chooses a writer, but after the loss of a node, the next round may be hours away. The other nodes therefore
treat the stored record as a lease, which expires when it stops changing (see ``writer_lease``).

Suppose that nodes A and B train, C is a spare, and A is the writer. ``RecordWriter`` calls:

- ``try_as_member`` on B. If A is lost, B's steps stop, and B finds the record unchanged for 6 s. B then
  writes its own copy, with the failure in it, for as long as no other node writes.
- ``confirm_role`` on A. If A was only frozen, it must not overwrite an end that B has stored meanwhile.
- ``try_as_spare`` on C. If both A and B are lost, C has seen no training. After 15 s, it *inherits* the
  stored record as a whole, and adds the loss of A and B.
- ``try_at_exit`` on B. If the job is stopped a second after A was lost, B waits for the rest of the 6 s.

Each returns whether this node is to write, and if so, has prepared that write.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from uuid import uuid4

from procguard.report import store
from procguard.report.builder import RecordBuilder
from procguard.report.console.wording import event_line
from procguard.report.launch_state import LaunchState
from procguard.report.record import LaunchRecord
from procguard.report.stored_record import IN_USE_S, StoredRecord
from procguard.report.writer_lease import WriterLease, is_interrupted, is_same_attempt
from procguard.snapshots.storage.interface import Storage

_log = logging.getLogger(__name__)


class WriterTakeover:
    """One node's part in replacing a writer, which stores the record every ``write_s`` while it is alive."""

    def __init__(
        self, launch: LaunchState, target: StoredRecord, write_s: float, is_exiting: Callable[[], bool]
    ) -> None:
        self._launch = launch
        self._target = target
        self._is_exiting = is_exiting
        self._member_lease = WriterLease(2 * write_s)
        # A spare waits longer, because any node that has trained knows more.
        self._spare_lease = WriterLease(5 * write_s)

    def try_as_member(self, storage: Storage, *, was_writing: bool) -> bool:
        """Take or keep the lease, on a node that has trained in the latest attempt."""
        launch = self._launch
        if not (was_writing or is_interrupted(launch.builder.record, launch.now())):
            return False
        name, stored = store.newest_launch(storage)
        if stored is None or not is_same_attempt(launch.builder.record, stored):
            return False
        is_leaving = launch.signaled_at is not None or self._is_exiting()
        has_workers = bool(launch.builder.record.members)
        # If only the writer was preempted, it has stored "stopped". While this node waits for the next round,
        # the launch continues nevertheless.
        awaits_round = not (has_workers or is_leaving)
        has_lease = self._member_lease.should_write(stored, time.monotonic(), awaits_round=awaits_round)
        with launch.lock:
            if has_lease:
                if not was_writing:
                    launch.builder.merge(stored)
                self._target.continue_from(name, stored)
                launch.copy_details(stored)
            else:
                launch.builder.record.facts = stored.facts
                launch.add_delivered(stored.delivered)
        return has_lease

    def confirm_role(self, storage: Storage, frozen_after_s: float) -> bool:
        """On the round's writer, return False if another node has stored the launch's end in its place."""
        target = self._target
        was_frozen = target.name and time.monotonic() - target.written_at > frozen_after_s
        stored = store.read_launch(storage, target.name) if was_frozen else None
        if stored is None or stored.serial <= target.serial:  # no other node has written
            return True
        if stored.outcome is not None:
            return False
        target.continue_from(target.name, stored)
        return True

    def try_as_spare(self, storage: Storage) -> bool:
        """Take or keep the lease, on a spare that sees no round in progress."""
        launch = self._launch
        name, stored = store.newest_launch(storage)
        # Inherit only the record of a job that has started workers, and was running when this spare arrived.
        if stored is None or not stored.attempt or stored.updated_at < launch.began_at - IN_USE_S:
            return False
        has_lease = self._spare_lease.should_write(stored, time.monotonic())
        loss_text = ""
        with launch.lock:
            if not launch.is_orphaned:  # a round has formed during the read
                return False
            if has_lease and not launch.builder.is_inherited:
                launch.builder = RecordBuilder(uuid4().hex)
                loss_text = launch.builder.inherit(stored, launch.now())
                launch.previous_step = stored.previous_step
                launch.earlier_launches_s = stored.earlier_launches_s
                launch.add_delivered(stored.delivered)
            elif not has_lease and launch.builder.is_inherited:
                # Another node has written the record since, so drop the inherited copy.
                launch.builder = RecordBuilder(uuid4().hex)
        if has_lease:
            self._target.continue_from(name, stored)
        if loss_text:
            _log.warning("%s", event_line(stored.step, loss_text).text)
        return has_lease

    def try_at_exit(self, storage: Storage, poll_s: float) -> bool:
        """Block until the stored record shows a live writer, or else take the lease when it expires."""
        launch = self._launch
        stopped_at = launch.signaled_at or launch.ended_at or 0.0
        first_seen = None
        while True:
            name, stored = store.newest_launch(storage)
            if stored is None or stored.outcome or not is_same_attempt(launch.builder.record, stored):
                return False
            first_seen = first_seen or stored
            is_writer_alive = stored.updated_at >= stopped_at or stored.updated_at != first_seen.updated_at
            if is_writer_alive:
                return False
            if self._member_lease.should_write(stored, time.monotonic()):
                break
            time.sleep(poll_s)
        with launch.lock:
            launch.builder.merge(stored)
            launch.copy_details(stored)
        self._target.continue_from(name, stored)
        return True

    def wrote(self, record: LaunchRecord, *, renews_lease: bool) -> None:
        """Note a write by this node. The round's writer holds no lease, so its role ends with the round."""
        for lease in self._member_lease, self._spare_lease:
            lease.wrote(record if renews_lease else None)
