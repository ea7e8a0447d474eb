"""Passes events that only one node has seen to the other nodes, through the checkpoint directory.

The lighthouse cannot carry them if it is down, or if the node has already left the rendezvous. Each event is
a file of its own. The functions can block, and raise ``OSError``.
"""

from __future__ import annotations

from contextlib import suppress
from uuid import uuid4

import msgspec

from procguard.report.record import NodeEvent
from procguard.report.store import REPORT_DIRECTORY
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.local import NotRegularFile
from procguard.system.decoding import resolved

EVENT_BYTES_MAX = 1 << 16
READS_MAX = 50
"""Limits the delay of the record's next write, after many nodes have left together."""


def write_event(storage: Storage, event: NodeEvent) -> None:
    storage.put(f"{REPORT_DIRECTORY}/{uuid4().hex}.{event.kind}", msgspec.json.encode(event))


class EventReader:
    """Reads each file once."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def read(self, storage: Storage, since: float, *, only_failures: bool, prunes: bool) -> list[NodeEvent]:
        """Return new events. With ``prunes``, delete those of the launches before ``since``.

        A preempted job passes ``only_failures``, because it has no time to read the departures of all nodes.
        """
        suffixes = (".failure", ".error") if only_failures else (".failure", ".error", ".departure")
        names = {name for name in storage.names(REPORT_DIRECTORY) if name.endswith(suffixes)}
        events = []
        for name in sorted(names - self._seen)[:READS_MAX]:
            path = f"{REPORT_DIRECTORY}/{name}"
            with suppress(FileNotFoundError, NotRegularFile, ValueError, msgspec.DecodeError, RecursionError):
                event = msgspec.json.decode(storage.read(path, EVENT_BYTES_MAX), type=resolved(NodeEvent))
                if event.at >= since:
                    events.append(event)
                elif prunes:
                    storage.delete(path)
            self._seen.add(name)
        return events
