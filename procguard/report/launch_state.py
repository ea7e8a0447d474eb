"""What one launcher knows for the job's report, shared between the threads of its ``Recorder``.

Most of it is the *record* of this launch's incidents and lost time, which ``builder`` derives from events
such as commits and failures. Other knowledge does not come as an event: a warning, the newest checkpoint, or
the step that a stopped job could still save. It is kept apart, because the builder's record can be replaced
by one that another node has stored. ``current`` combines both, for each write and each dashboard update.

``Recorder`` sets most fields. ``stored_record`` and ``writer_takeover`` set those about earlier launches, and
``writer`` stores the result.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from msgspec.structs import replace

from procguard.report import corrections
from procguard.report.builder import RecordBuilder
from procguard.report.facts import Facts
from procguard.report.record import DELIVERED_MAX, LaunchRecord, NodeEvent, Outcome

NODE_EVENTS_MAX = 100


class LaunchState:
    """The record of a launch, and what completes it. ``token`` is a unique ID of this launcher.

    Hold ``lock`` to change the builder or a collection, and to call ``copy_details`` or an ``add_`` method.
    """

    def __init__(self, token: str) -> None:
        self.began_at = time.time()
        """When this launcher started."""
        self.origin = time.monotonic()
        """The monotonic time of ``began_at``."""
        self.builder = RecordBuilder(token)
        self.lock = threading.Lock()

        # ``current`` adds these to the record.
        self.warnings: dict[str, str] = {}
        self.own_facts: dict[str, Any] = {}
        """The fields of ``Facts`` that this node has set, such as the script and the newest checkpoint."""
        self.delivered: list[str] = []
        """The keys of the alerts that the webhook has received."""
        self.node_events: deque[NodeEvent] = deque(maxlen=NODE_EVENTS_MAX)
        """Failures and departures that only one node has seen. Adding one twice changes nothing."""
        self.previous_step: int | None = None
        """The step at which the previous launch was interrupted: 0 if it finished, and None if unknown."""
        self.earlier_launches_s = 0.0
        self.reached_step = 0
        self.saved_step: int | None = None
        """The step from which a stopped job resumes. The steps from there to ``reached_step`` are lost."""
        self.server: tuple[str, str] | None = None
        """The token and host of the launcher that runs the lighthouse."""
        self.departed: set[str] = set()
        """The tokens of the other launchers that have left on request."""

        # How far this launcher has come.
        self.outcome: Outcome | None = None
        self.signaled_at: float | None = None
        """When it received a stop signal."""
        self.ended_at: float | None = None
        self.is_orphaned = False
        """Whether this node is a spare that no longer sees a round, so that all other nodes may be lost."""

    @property
    def facts(self) -> Facts:
        with self.lock:
            return replace(self.builder.record.facts, **self.own_facts)

    def current(self) -> LaunchRecord:
        """Bring the builder's record up to date with ``node_events``, and return a completed copy."""
        with self.lock:
            self.add_node_events(self.builder.record, is_final=False)
            record = deepcopy(self.builder.record)
            if self.ended_at is not None:
                self._add_ending(record, self.ended_at)
            record.previous_step = self.previous_step
            record.earlier_launches_s = self.earlier_launches_s
            # The first writer dates the launch: its own start, unless the first event is even older.
            record.launched_at = record.launched_at or min(self.began_at, record.began_at or self.began_at)
            warnings = record.warnings | self.warnings
            record.warnings = {topic: text for topic, text in warnings.items() if text}
            record.facts = replace(record.facts, **self.own_facts)
            record.delivered = [*self.delivered]
        record.updated_at = self.ended_at or self.now()
        return record

    def _add_ending(self, copy: LaunchRecord, ended_at: float) -> None:
        """Make the corrections that assume that no further event follows."""
        # After the last step, no quorum forms that would reveal the loss of the lighthouse's node.
        has_server_left = copy.server is not None and copy.server[0] in self.departed
        if self.outcome == "finished" and not has_server_left:
            corrections.add_lost_server(copy, self.server, self.reached_step)
        self.add_node_events(copy, is_final=True)
        corrections.set_final_step(copy, self.reached_step, self.saved_step, ended_at)

    def copy_details(self, stored: LaunchRecord) -> None:
        """Copy from another node's record of this launch what no event carries."""
        own = self.builder.record
        own.facts = stored.facts
        own.warnings = stored.warnings
        own.launched_at = stored.launched_at
        self.add_delivered(stored.delivered)

    def add_node_events(self, record: LaunchRecord, *, is_final: bool) -> None:
        """Add ``node_events``. Unless ``is_final``, skip the failures that this attempt may yet report."""
        for event in self.node_events:
            corrections.add_node_event(record, event, is_final=is_final)

    def add_delivered(self, keys: Sequence[str]) -> None:
        self.delivered = [*dict.fromkeys([*self.delivered, *keys])][-DELIVERED_MAX:]

    def now(self) -> float:
        """Return the Unix time, without the jumps of the system clock."""
        return self.began_at + time.monotonic() - self.origin
