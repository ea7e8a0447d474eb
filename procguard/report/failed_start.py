"""Records a launch whose nodes never met, so that it does not pass for the previous launch."""

from __future__ import annotations

import time
from contextlib import suppress

from procguard.containment.parts import REPORT
from procguard.errors import UsageError
from procguard.lighthouse.lease import read_lease
from procguard.report import store
from procguard.report.facts import Facts
from procguard.report.page import render_page
from procguard.report.record import LaunchRecord
from procguard.report.stored_record import IN_USE_S
from procguard.report.totals import build_report
from procguard.report.writer import FINISH_TIMEOUT_S
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.threads import start_thread
from procguard.wire.messages import clipped

SHARED_SUFFIX = "00000000"
"""No round has appointed a writer, so nodes that fail together must choose the same name."""


@REPORT.function()
def record_failed_start(directory: str, began_at: float, error: str, facts: Facts) -> None:
    """Store the record and the page of a launch that has started no workers.

    Call this after releasing the lease. It leaves a directory unchanged that another launcher uses.
    """
    record = LaunchRecord(
        serial=1,
        launched_at=began_at,
        began_at=began_at,
        updated_at=time.time(),
        outcome="failed",
        # ``store`` ignores a record that names no source of events.
        feeds=[SHARED_SUFFIX],
        facts=facts,
        start_error=clipped(error),
    )
    start_thread("procguard-report", _store, directory, record).join(FINISH_TIMEOUT_S)


@REPORT.function()
def _store(directory: str, record: LaunchRecord) -> None:
    with suppress(OSError, ValueError, UsageError):  # the launch's own error is the one to show
        storage = storage_at(locate(directory), store.RETRY_S)
        lease = read_lease(locate(directory))
        # The lease names the node that hosts the job's lighthouse. If it is held, that job may be running.
        if lease is not None and lease.address and not lease.is_released:
            return
        names = store.launch_names(storage)
        previous = store.read_launch(storage, names[-1]) if names else None
        if previous:
            is_in_use = previous.outcome is None and record.updated_at - previous.updated_at < IN_USE_S
            # A record that was written since this launch began is another node's account of it.
            if is_in_use or previous.updated_at >= record.began_at:
                return
            if record.facts.code and previous.has_finished_with(record.facts.code):  # this is a late spare
                return
            record.previous_step = previous.interrupted_step
        store.write_launch(storage, store.next_name(names, SHARED_SUFFIX), record)
        report = build_report(directory, [*(store.read_launch(storage, name) for name in names), record])
        storage.put(store.page_name(storage), render_page(report).encode())
