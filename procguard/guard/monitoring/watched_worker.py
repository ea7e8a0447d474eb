"""What the health monitor records about each supervised worker: its process, restarts and resource usage.

``MonitoredWorkers`` owns the records. It calls their methods, sets ``published_status``, and opens ``tree``
and ``pidfd`` for each new process.
"""

from __future__ import annotations

import os
from collections import deque
from dataclasses import dataclass
from typing import Any, NamedTuple

from procguard.config.worker import WorkerConfig
from procguard.guard.monitoring.failure_delivery import FailureDetails
from procguard.guard.monitoring.process_exits import ProcessExit, ProcessStart
from procguard.process.exits import Exit
from procguard.process.health.events import Failed, Usage
from procguard.process.health.notify_socket import Datagram
from procguard.process.health.process_tree import ProcessTree

HISTORY_COUNT_MAX = 20
"""The number of recent processes that a failure report lists."""
STACK_SIGNALS_MAX = 16
"""Caps how many of a worker's processes can register a signal that triggers a stack dump."""
CPU_WINDOW_S_MIN = 1.0
"""CPU usage is averaged over at least this long, so that frequent queries still get accurate values."""


class WorkerUsage(NamedTuple):
    """A worker's total usage. ``cpu_percent`` is 100 per busy core, and None during the first second."""

    cpu_percent: float | None
    rss_bytes: int


@dataclass(frozen=True, slots=True)
class _Measurement:
    at: float
    usage: Usage


class WatchedWorker:
    """The record of one worker. Not thread-safe: hold the monitor's lock."""

    def __init__(self, config: WorkerConfig) -> None:
        self.config = config
        self.pid: int | None = None
        self.alive = False
        self.tree: ProcessTree | None = None
        self.pidfd: int | None = None
        self.status_text: str | None = None
        """The last ``STATUS=`` text that the worker sent through ``sd_notify``."""
        self.published_status: object = None
        """Lets the monitor detect whether the worker's status has changed since it was last reported."""
        self._exit: Exit | None = None
        self._history: deque[dict[str, Any]] = deque(maxlen=HISTORY_COUNT_MAX)
        self._stack_signals: dict[int, int] = {}
        """Maps a PID to the signal that makes that process dump its stacks."""
        self._unsupported: set[str] = set()
        """The unsupported ``sd_notify`` fields seen so far."""
        self._measurements: deque[_Measurement] = deque(maxlen=2)

    def process_started(self, pid: int | None, at: float) -> None:
        self.pid = pid
        self.alive = True
        self.status_text = None
        self._exit = None
        self._measurements.clear()
        self._stack_signals.clear()
        self._history.append({"pid": pid, "started_at": at, "ended_at": None, "text": None})

    @property
    def running_pid(self) -> int | None:
        return self.pid if self.alive else None

    def process(self) -> ProcessStart | None:
        return None if self.running_pid is None else ProcessStart(self.running_pid, self._started_at())

    def process_ended(self, ended: ProcessExit, at: float) -> None:
        self.alive = False
        self._exit = ended.exit
        if self._history:
            self._history[-1].update(ended_at=at, text=ended.event.text)

    def release(self) -> None:
        """Close the pidfd and the process tree's file descriptors."""
        if self.tree is not None:
            self.tree.close()
        if self.pidfd is not None:
            os.close(self.pidfd)
        self.tree = self.pidfd = None

    def sample(self, whole_tree: bool) -> Usage | None:
        """Return the cumulative CPU time and the current memory usage, or None if they cannot be read."""
        if self.tree is None:
            return None
        return self.tree.usage() if whole_tree else self.tree.root_usage()

    def usage(self, now: float) -> WorkerUsage | None:
        usage = self.sample(whole_tree=True)
        if usage is None:
            return None
        before = next(
            (
                measurement
                for measurement in reversed(self._measurements)
                if now - measurement.at >= CPU_WINDOW_S_MIN
            ),
            None,
        )
        # Store a sample only when the newest one is a whole window old. One of the two kept samples is then
        # always old enough, however frequent the queries are.
        if not self._measurements or before is self._measurements[-1]:
            self._measurements.append(_Measurement(now, usage))
        if before is None:
            return WorkerUsage(None, usage.memory_bytes)
        # The total CPU time can decrease when a descendant exits.
        cpu_s = max(usage.cpu_s - before.usage.cpu_s, 0.0)
        return WorkerUsage(cpu_s * 100.0 / (now - before.at), usage.memory_bytes)

    def notified(self, datagram: Datagram) -> bool:
        """Handle an ``sd_notify`` message. Return True if it has an unsupported field not seen before."""
        if datagram.status is not None:
            self.status_text = datagram.status
        if datagram.stack_signal is not None and len(self._stack_signals) < STACK_SIGNALS_MAX:
            self._stack_signals[datagram.pid] = datagram.stack_signal
        new = set(datagram.unsupported) - self._unsupported
        self._unsupported |= new
        return bool(new)

    def is_same_process(self, failure: FailureDetails) -> bool:
        """Whether the process that failed is still the worker's most recent process."""
        return failure.pid == self.pid and failure.started_at == self._started_at()

    def _started_at(self) -> float | None:
        return self._history[-1]["started_at"] if self._history else None

    def failure(self, reason: Failed, at: float) -> FailureDetails:
        """Return the failure details for the worker's most recent process."""
        return FailureDetails(
            worker_id=self.config.worker_id,
            reason=reason,
            at=at,
            pid=self.pid,
            started_at=self._started_at(),
            exit=self._exit,
            history=[dict(process) for process in self._history],
            stack_signals=list(self._stack_signals.items()),
            status_text=self.status_text,
        )
