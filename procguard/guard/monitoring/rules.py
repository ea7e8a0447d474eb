"""The health rules: one ``WorkerHealth`` state machine per worker, without I/O.

The process monitor passes events to ``step`` and performs the effects that it returns: sample resource usage,
request the health URL, or report a failure. To drive timeouts, it sends a ``Tick`` event at
``next_deadline()``. Times are monotonic seconds. The *start period* is the time that a new process has to
become ready. Workers send messages such as ``READY=1`` through the ``sd_notify`` protocol.

=====================================  ===========================================================
Observation                            Status
=====================================  ===========================================================
Process failed                         DEAD, or ZOMBIE if not yet reaped
Process exited cleanly or was stopped  STOPPED (not a failure)
Heartbeats stopped                     UNRESPONSIVE after ``heartbeat_timeout_s``
``WATCHDOG=trigger``                   UNRESPONSIVE immediately
Consecutive health URL failures        UNHEALTHY
Idle, if ``idle_fails`` is set         UNRESPONSIVE after ``heartbeat_timeout_s``
No ``READY=1``, if one is required     UNRESPONSIVE when the start period ends
Still running after ``STOPPING=1``     UNRESPONSIVE after ``stop_timeout_s``
=====================================  ===========================================================

A worker is idle if its CPU and memory use are low and it has no heartbeats, output, or successful health
checks. During the start period, idleness is ignored, and health URL failures count only after the first
success.

The heartbeat timeout starts with a worker's first heartbeat, and is suspended while the worker reports that
it is paused. A process is reported as failed only once, unless it recovers in between.
"""

from __future__ import annotations

import math
from dataclasses import replace

from procguard.guard.monitoring.active_checks import IdleCheck, UrlCheck
from procguard.process.health.events import (
    Cause,
    CheckUrl,
    Effect,
    Ended,
    Event,
    Failed,
    HealthStatus,
    Heartbeat,
    HeartbeatTimeoutSet,
    MonitorStalled,
    Notified,
    Ready,
    Recovered,
    Reported,
    Rules,
    Sample,
    Sampled,
    Started,
    Stopping,
    Tick,
    TimeoutExtended,
    UrlCheckDone,
    UrlCheckStarted,
    WatchdogTriggered,
)
from procguard.system.deadlines import Deadlines
from procguard.system.progress import Signal, Watchdog

SAMPLES_PER_TIMEOUT = 4
"""Limits CPU and memory sampling to this many samples per ``heartbeat_timeout_s``, to save CPU time."""

_STATUS = {
    Cause.DIED: HealthStatus.DEAD,
    Cause.DEFUNCT: HealthStatus.ZOMBIE,
    Cause.NO_HEARTBEAT: HealthStatus.UNRESPONSIVE,
    Cause.WATCHDOG_TRIGGERED: HealthStatus.UNRESPONSIVE,
    Cause.URL_FAILS: HealthStatus.UNHEALTHY,
    Cause.IDLE: HealthStatus.UNRESPONSIVE,
    Cause.NOT_READY: HealthStatus.UNRESPONSIVE,
    Cause.NOT_STOPPING: HealthStatus.UNRESPONSIVE,
}


class WorkerHealth:
    """The health of one worker, across all the processes that are started for it."""

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.pid: int | None = None
        self.started_at: float | None = None
        self.failure: Failed | None = None
        self._stopping_since: float | None = None
        self._sample_due: float | None = None
        self._url: UrlCheck | None = None
        self._extended_until = -math.inf
        self._begin(None)

    # --- queries ---

    def status(self, now: float) -> HealthStatus:
        if self.failure is not None:
            return self.failure.status
        if self._stopped:
            return HealthStatus.STOPPED
        if not self._alive:
            return HealthStatus.UNKNOWN
        return HealthStatus.STARTING if self._is_starting(now) else HealthStatus.HEALTHY

    def reasons(self) -> tuple[str, ...]:
        """Return human-readable reasons why the worker is unhealthy, or may soon be."""
        if self.failure is not None:
            return (self.failure.text,)
        if self._url is not None and self._url.failures:
            return (f"{self._url.failures} recent health checks failed: {self._url.text}",)
        return ()

    def next_deadline(self) -> float | None:
        if not self._alive:
            return None
        url_due = self._url.due() if self._url is not None else None
        times = (self._heartbeat_due(), self._ready_due(), self._stop_due(), self._start_due(), url_due)
        return min((time for time in (*times, self._sample_due) if time is not None), default=None)

    # --- events ---

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        match event:
            case Started():
                self.pid = event.pid
                self._begin(now)
                # A process that was adopted from a previous guard is assumed to have sent it ``READY=1``.
                self._ready = event.adopted
                return ()
            case Ended():
                return self._end(event, now)
            case Heartbeat():
                return self._heartbeat(now)
            case Reported(pid, report) if self._alive and report.state is not None:
                # A report can begin or end a pause. With ``is_state``, it carries only that state, not
                # progress.
                self._watchdog.step(report.state, now, pid)
                if not report.is_state:
                    self._watchdog.step(Signal.PROGRESS, now)
                return self._record_activity()
        return self._step_alive(event, now) if self._alive else ()  # ignore late events after an exit

    def _step_alive(self, event: Event, now: float) -> tuple[Effect, ...]:
        match event:
            case Ready():
                self._ready = True
                return self._record_activity(Cause.NOT_READY)
            case Notified():
                self._notifies = True
                return self._record_activity()
            case Stopping():
                self._stopping_since = now
                self._sample_due = None
            case WatchdogTriggered():
                return self._fail(Cause.WATCHDOG_TRIGGERED, "the worker sent WATCHDOG=trigger")
            case HeartbeatTimeoutSet():
                self._heartbeat_timeout_s = event.timeout_s
                return self._heartbeat(now)
            case TimeoutExtended():
                self._notifies = True
                self._start_period_handled = False
                self._extended_until = max(self._extended_until, now + event.extra_s)
            case Sampled():
                return self._on_usage_sample(event, now)
            case UrlCheckStarted() | UrlCheckDone():
                return self._url_event(event, now)
            case Tick():
                return self._tick(now)
            case MonitorStalled():
                self._restart_deadlines(now)
        return ()

    def _begin(self, now: float | None) -> None:
        """Reset the state for a new process."""
        rules = self.rules
        self.started_at = now
        self.failure = None
        self._alive = now is not None
        self._stopped = False
        self._ready = False
        self._notifies = False
        """Whether the process uses ``sd_notify``, and may therefore still send ``READY=1``."""
        self._stopping_since = None
        self._watchdog = Watchdog(-math.inf)
        """The heartbeat timer. ``ARM`` starts it, while ``PROGRESS`` only restarts it if it is running."""
        self._heartbeat_timeout_s = rules.heartbeat_timeout_s
        self._start_until = (now or 0.0) + rules.start_period_s
        self._start_period_handled = False
        self._extended_until = -math.inf
        self._idle = IdleCheck(rules)
        # Request numbers continue, so that a late response from the previous process matches no request.
        last_request = self._url.number if self._url is not None else 0
        self._url = UrlCheck(rules.url, now, last_request) if rules.url and now is not None else None
        samples = rules.idle_fails and self._alive and self.pid is not None
        self._sample_due = self._next_sample(self._start_until) if samples else None

    def _end(self, event: Ended, now: float) -> tuple[Effect, ...]:
        if event.never_started:  # report every failed start, even right after another failure
            self.failure = None
        elif not self._alive and self.started_at is not None:
            return ()
        self._alive = False
        if self.started_at is None:
            self.started_at = now  # the process started before monitoring began
        if not event.failed:
            self._stopped = True
            self.failure = None
            return ()
        cause = Cause.DEFUNCT if event.defunct else Cause.DIED
        if self.failure is not None:  # already reported; keep the first cause, which is more informative
            self.failure = replace(self.failure, status=_STATUS[cause])
            return ()
        return self._fail(cause, event.text)

    def _heartbeat(self, now: float) -> tuple[Effect, ...]:
        if not self._alive:
            if self.started_at is not None:
                return ()  # ignore a late heartbeat from a process that has exited
            self._begin(now)  # a remote worker has no start event, so its first heartbeat is the start
        self._watchdog.step(Signal.ARM, now)
        self._sample_due = None  # heartbeats now replace idle detection
        return self._record_activity(Cause.NO_HEARTBEAT, Cause.IDLE)

    def _record_activity(self, *cleared_causes: Cause) -> tuple[Effect, ...]:
        """Restart idle detection, and clear the worker's failure if it has one of these causes."""
        self._idle.restart()
        if self.failure is None or self.failure.cause not in cleared_causes:
            return ()
        self.failure = None
        return (Recovered(),)

    def _fail(self, cause: Cause, text: str) -> tuple[Effect, ...]:
        if self.failure is not None:
            return ()
        self.failure = Failed(_STATUS[cause], cause, text)
        return (self.failure,)

    def _restart_deadlines(self, now: float) -> None:
        self._watchdog.step(Signal.PROGRESS, now)
        if self._stopping_since is not None:
            self._stopping_since = now
        if not self._start_period_handled and not self._ready:
            self._start_until = max(self._start_until, now + self.rules.start_period_s)
            if self._sample_due is not None:
                self._sample_due = self._next_sample(self._start_until)
        self._idle.restart()
        if self._url is not None:
            self._url.restart(now)

    # --- time ---

    def _tick(self, now: float) -> tuple[Effect, ...]:
        effects: tuple[Effect, ...] = ()
        if now >= self._start_ends_at():
            self._start_period_handled = True
        if _is_due(self._heartbeat_due(), now):
            text = f"no heartbeat for {self._heartbeat_timeout_s:.1f} s"
            effects += self._fail(Cause.NO_HEARTBEAT, text)
        if _is_due(self._ready_due(), now):
            text = f"not ready within {self.rules.start_period_s:.1f} s (start_period)"
            effects += self._fail(Cause.NOT_READY, text)
        if _is_due(self._stop_due(), now):
            text = f"still running {self.rules.stop_timeout_s:.1f} s after sending STOPPING=1"
            effects += self._fail(Cause.NOT_STOPPING, text)
        if _is_due(self._sample_due, now):
            self._sample_due = self._next_sample(now)
            effects += (Sample(),)
        if self._url is not None and self._url.due() <= now:
            effects += self._url_tick(self._url, now)
        return effects

    def _heartbeat_due(self) -> float | None:
        due = self._watchdog.deadline(self._heartbeat_timeout_s)
        if due is None or self._stopping_since is not None or self.failure is not None:
            return None
        return max(due, self._extended_until)

    def _ready_due(self) -> float | None:
        if not self.rules.ready_expected or self._ready or self.failure is not None:
            return None
        return self._start_ends_at()

    def _stop_due(self) -> float | None:
        if self._stopping_since is None or self.failure is not None:
            return None
        return max(self._stopping_since + self.rules.stop_timeout_s, self._extended_until)

    def _start_ends_at(self) -> float:
        return max(self._start_until, self._extended_until)

    def _start_due(self) -> float | None:
        """Return the end time of the start period, or None if reaching it cannot change the status."""
        if self._start_period_handled or not (
            self.rules.ready_expected or self._notifies or self._url is not None
        ):
            return None
        return self._start_ends_at()

    def _is_starting(self, now: float) -> bool:
        """Whether the worker is expected to signal readiness and has not done so yet."""
        if now >= self._start_ends_at() or self._ready or self._watchdog.is_armed:
            return False
        url_missing = self._url is not None and not self._url.ever_succeeded
        return url_missing or self.rules.ready_expected or self._notifies

    def _next_sample(self, now: float) -> float:
        """Return the next sample time, aligned across workers so that one wake-up serves them all."""
        interval = max(
            self.rules.sample_interval_s, self.rules.heartbeat_timeout_s / SAMPLES_PER_TIMEOUT, 0.001
        )
        due = (math.floor(now / interval) + 1) * interval
        return due if due > now else due + interval

    # --- idleness ---

    def _on_usage_sample(self, event: Sampled, now: float) -> tuple[Effect, ...]:
        if self._sample_due is None:
            return ()
        # Sampling all descendants costs more, so ``IdleCheck`` requests that only if the root looks idle.
        if not event.whole_tree:
            needs_tree_sample = self._idle.sample_root(event.usage, now)
            recovered = self._record_activity(Cause.IDLE) if self._idle.busy else ()
            return (Sample(whole_tree=True),) if needs_tree_sample else recovered
        idle_s = self._idle.sample_tree(event.usage, now)
        if idle_s is None or now < self._extended_until:
            return ()
        return self._fail(
            Cause.IDLE,
            f"no heartbeat or output for {idle_s:.1f} s, CPU below {self.rules.cpu_threshold_percent:g} %, "
            f"memory below {self.rules.memory_threshold_bytes / (1 << 20):.0f} MiB",
        )

    # --- the health URL ---

    def _url_event(self, event: UrlCheckStarted | UrlCheckDone, now: float) -> tuple[Effect, ...]:
        if self._url is None:
            return ()
        if isinstance(event, UrlCheckStarted):
            self._url.started(event.number, now)
            return ()
        return self._url_checked(self._url.done(event, count_failure=self._should_count_url_failures(now)))

    def _url_tick(self, url: UrlCheck, now: float) -> tuple[Effect, ...]:
        if url.overdue(now):
            url.skip(now)
            return self._url_checked(url.time_out(count_failure=self._should_count_url_failures(now)))
        number = url.next(now)
        if number is not None:
            return (CheckUrl(number),)
        if url.stuck:  # each check that a stuck request prevents counts as another timeout
            return self._url_checked(url.time_out(count_failure=self._should_count_url_failures(now)))
        return ()

    def _should_count_url_failures(self, now: float) -> bool:
        started = now >= self._start_ends_at()
        return started or (self._url is not None and self._url.ever_succeeded)

    def _url_checked(self, ok: bool | None) -> tuple[Effect, ...]:
        if ok is None or self._url is None or self._stopping_since is not None:
            return ()
        if ok:
            return self._record_activity(Cause.URL_FAILS, Cause.IDLE)
        if self._url.failures < self._url.rule.failures_max:
            return ()
        text = f"{self._url.failures} consecutive health checks failed; last error: {self._url.text}"
        return self._fail(Cause.URL_FAILS, text)


class HealthTable:
    """The ``WorkerHealth`` of all workers by ID, with a heap of their deadlines.

    Heartbeats are cheap, because the heap is updated lazily when a deadline is postponed.
    """

    def __init__(self) -> None:
        self._workers: dict[str, WorkerHealth] = {}
        self._deadlines: Deadlines[str] = Deadlines()

    def __contains__(self, worker_id: str) -> bool:
        return worker_id in self._workers

    def __getitem__(self, worker_id: str) -> WorkerHealth:
        return self._workers[worker_id]

    def add(self, worker_id: str, rules: Rules) -> None:
        """Add a worker with unknown health, replacing any worker with the same ID."""
        self.remove(worker_id)
        self._workers[worker_id] = WorkerHealth(rules)

    def remove(self, worker_id: str) -> None:
        self._workers.pop(worker_id, None)
        self._deadlines.remove(worker_id)

    def next_deadline(self) -> float | None:
        """Return when to call ``tick`` next. The result may be early, but is never late."""
        due = self._deadlines.next()
        return None if due == math.inf else due

    def step(self, worker_id: str, event: Event, now: float) -> tuple[Effect, ...]:
        """Pass an event to a worker's state machine. Events for unknown workers are dropped."""
        health = self._workers.get(worker_id)
        if health is None:
            return ()
        effects = health.step(event, now)
        due = health.next_deadline()
        if due is None:
            self._deadlines.remove(worker_id)
        else:
            self._deadlines.set(worker_id, due)
        return effects

    def tick(self, now: float) -> list[tuple[str, Effect]]:
        """Process all expired deadlines, and return the effects with their worker IDs."""
        effects: list[tuple[str, Effect]] = []
        for worker_id in self._deadlines.due(now):
            effects += [(worker_id, effect) for effect in self.step(worker_id, Tick(), now)]
            due = self._workers[worker_id].next_deadline()
            assert due is None or due > now, f"{worker_id} is due again at the moment it was served"
        return effects

    def restart_deadlines(self, now: float) -> None:
        """Restart all timeouts after a monitor stall, during which heartbeats could not be received."""
        for worker_id in self._workers:
            self.step(worker_id, MonitorStalled(), now)


def _is_due(due: float | None, now: float) -> bool:
    return due is not None and due <= now
