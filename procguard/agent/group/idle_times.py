"""Shares each node's progress with the hang detectors of the other nodes, through the rendezvous.

A node's *idle time* is the time since any of its workers last made progress. The *progress timeout* expires
when all nodes have been idle for too long. Workers can pause this timeout, which keeps their node's idle time
at zero. ``WorkerMonitor`` calls ``check`` while the workers of several nodes run.

Idle workers *stand still* if their stacks do not move either. The *startup limit* is how long restarted
workers may do so before their first report (see ``hangs.limit``).
"""

from __future__ import annotations

import struct
import time
from concurrent.futures import Future
from typing import NamedTuple

from procguard.agent.hangs.collector import ExchangeFn
from procguard.agent.hangs.liveness import SharedDetector
from procguard.containment.parts import HANG_DETECTION
from procguard.system.threads import JobThread

IDLE_REPORT = struct.Struct(">Qd?")
"""A node's report: round number, idle time in seconds, and a flag that asks all nodes to report too."""
STILL_REPORT = struct.Struct(">dd")
"""Follows ``IDLE_REPORT``: how long the node's workers have stood still, and their startup limit.

Earlier releases omit one or both.
"""
EXCHANGE_PERIOD = 2
"""How often the nodes exchange idle times, in multiples of ``HangDetector.interval_s``."""


class _IdleReport(NamedTuple):
    """The fields of one node's ``IDLE_REPORT`` and ``STILL_REPORT``."""

    round_number: int
    idle_s: float
    is_requesting: bool
    still_s: float
    startup_limit_s: float


def _decode(value: bytes) -> _IdleReport:
    padded = value + bytes(STILL_REPORT.size)  # what an earlier release omits reads as zero
    return _IdleReport(*IDLE_REPORT.unpack_from(value), *STILL_REPORT.unpack_from(padded, IDLE_REPORT.size))


@HANG_DETECTION.methods
class IdleTimeExchange:
    """Exchanges idle times between nodes, so that progress on any node resets the progress timeout on all.

    To limit traffic, the nodes publish empty messages until one of them has been idle for a quarter of the
    timeout. That node then asks all nodes to publish their idle times. A node that has a startup limit
    publishes in any case.
    """

    def __init__(self, hangs: SharedDetector, exchange_values: ExchangeFn) -> None:
        self._hangs = hangs
        self._exchange_values = exchange_values
        self._thread = JobThread("procguard-nodes")
        self._exchanging: Future[None] | None = None
        self._next_exchange_at = 0.0
        self._should_publish = False
        self._has_reached_server = False

    def check(self, round_number: int) -> None:
        """Start an exchange in the background if it is time for one. Call this periodically."""
        now = time.monotonic()
        if now >= self._next_exchange_at and (self._exchanging is None or self._exchanging.done()):
            self._next_exchange_at = now + EXCHANGE_PERIOD * self._hangs.interval_s
            self._exchanging = self._thread.submit(lambda: self.exchange(round_number))

    def exchange(self, round_number: int) -> None:
        """Publish this node's times, and pass those of all nodes to the hang detector. Blocks."""
        with self._hangs as detector:
            idle_s, is_requesting = detector.local_idle_s()
            still_s = detector.local_still_s()
            startup_limit_s = detector.startup_limit_s
        note = b""
        # A node that has just joined has no startup limit of its own, so the others always publish theirs.
        if is_requesting or self._should_publish or startup_limit_s:
            note = IDLE_REPORT.pack(round_number, idle_s, is_requesting)
            note += STILL_REPORT.pack(still_s, startup_limit_s)
        values = self._exchange_values("progress", note)
        if values is None:
            # The rendezvous server is unreachable, so the idle times of the other nodes are unknown. Assume
            # that those nodes are making progress, to avoid reporting a false hang.
            with self._hangs as detector:
                detector.update_global_still_s(0.0)
                # A server that has never answered may not support the exchange, which must not disable the
                # timeout.
                if self._has_reached_server:
                    detector.update_global_idle_s(0.0)
            return
        reports = [_decode(value) for value in values if len(value) >= IDLE_REPORT.size]
        reports = [report for report in reports if report.round_number == round_number]
        self._should_publish = any(report.is_requesting for report in reports)
        self._has_reached_server = True
        if reports:
            with self._hangs as detector:
                detector.update_global_idle_s(min(report.idle_s for report in reports))
                detector.update_global_still_s(min(report.still_s for report in reports))
                detector.adopt_startup_limit(max(report.startup_limit_s for report in reports))

    def close(self) -> None:
        self._thread.close(0.0, cancel=True)
