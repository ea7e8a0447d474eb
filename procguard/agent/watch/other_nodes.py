"""Shares progress and pauses among the nodes of a round, through the lighthouse's notes."""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from procguard.agent.watch.step_watch import StepWatch
from procguard.system.threads import JobThread

NOTE = struct.Struct(">Qd?")
"""The round number, the node's idle time, and whether it requests the other nodes' idle times."""
INTERVALS = 2


class OtherNodes:
    """A node posts a note only while some node is late, so the usual cost is linear in the node count."""

    def __init__(self, steps: StepWatch, share: Callable[[str, bytes], Sequence[bytes] | None]) -> None:
        self._steps, self._share = steps, share
        self._thread = JobThread("procguard-nodes")
        self._exchanging: Future[None] | None = None
        self._due_at = 0.0
        self._is_asked = self._was_answered = False

    def look(self, round_number: int) -> None:
        """Call regularly while a round with several nodes is active."""
        now = time.monotonic()
        if now >= self._due_at and (self._exchanging is None or self._exchanging.done()):
            self._due_at = now + INTERVALS * self._steps.interval_s
            self._exchanging = self._thread.submit(lambda: self.exchange(round_number))

    def exchange(self, round_number: int) -> None:
        idle_s, asks = self._steps.own_idle_s()
        note = NOTE.pack(round_number, idle_s, asks) if asks or self._is_asked else b""
        values = self._share("progress", note)
        if values is None:
            if self._was_answered:  # during an outage, another node may be paused
                self._steps.hear_other_nodes(0.0)
            return
        notes = [NOTE.unpack_from(value) for value in values if len(value) >= NOTE.size]
        notes = [each for each in notes if each[0] == round_number]
        self._is_asked, self._was_answered = any(each[2] for each in notes), True
        if notes:
            self._steps.hear_other_nodes(min(each[1] for each in notes))

    def close(self) -> None:
        self._thread.close(0.0, cancel=True)
