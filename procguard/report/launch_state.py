"""What one launcher knows of its launch, which the threads of its ``Recorder`` share.

The ``builder`` holds the record that follows from the launch's events. The other attributes are known apart
from those events, and ``current`` adds them to a copy of the record.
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
    """The record of a launch, and the facts that complete it.

    Hold ``lock`` to change the builder or a collection, and to call an ``add_`` method.
    """

    def __init__(self, token: str) -> None:
        self.began_at = time.time()
        self.origin = time.monotonic()
        """The monotonic time of ``began_at``."""
        self.builder = RecordBuilder(token)
        self.lock = threading.Lock()
        self.warnings: dict[str, str] = {}
        self.own_facts: dict[str, Any] = {}
        """The fields of ``Facts`` that this node has set. The others keep the values in the record."""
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
        self.outcome: Outcome | None = None
        self.signaled_at: float | None = None
        self.ended_at: float | None = None
        self.is_orphaned = False
        """Whether this node is a spare that no longer sees a round in progress."""

    @property
    def facts(self) -> Facts:
        with self.lock:
            return replace(self.builder.record.facts, **self.own_facts)

    def current(self) -> LaunchRecord:
        """Return a copy of the builder's record, with everything else that is known."""
        with self.lock:
            self.add_node_events(self.builder.record, is_final=False)
            record = deepcopy(self.builder.record)
            # These corrections assume that no further event follows, so they change only the copy.
            if self.ended_at is not None:
                if self.outcome == "finished":
                    corrections.add_lost_server(record, self.server, self.reached_step)
                self.add_node_events(record, is_final=True)
                corrections.set_final_step(record, self.reached_step, self.saved_step, self.ended_at)
            record.previous_step = self.previous_step
            record.earlier_launches_s = self.earlier_launches_s
            record.launched_at = record.launched_at or min(self.began_at, record.began_at or self.began_at)
            warnings = record.warnings | self.warnings
            record.warnings = {topic: text for topic, text in warnings.items() if text}
            record.facts = replace(record.facts, **self.own_facts)
            record.delivered = [*self.delivered]
        record.updated_at = self.ended_at or self.now()
        return record

    def add_node_events(self, record: LaunchRecord, *, is_final: bool) -> None:
        for event in self.node_events:
            corrections.add_node_event(record, event, is_final=is_final)

    def add_delivered(self, keys: Sequence[str]) -> None:
        self.delivered = [*dict.fromkeys([*self.delivered, *keys])][-DELIVERED_MAX:]

    def now(self) -> float:
        """Return the Unix time, without the jumps of the system clock."""
        return self.began_at + time.monotonic() - self.origin
