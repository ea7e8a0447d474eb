"""The rules that decide whether one worker is starting, healthy or failed, tested in virtual time.

The start period is the time that a worker gets to start up. A worker is idle if it writes no output and its
CPU and memory use are below their thresholds. A notify worker is one that sends sd_notify(3) messages such as
``READY=1``. A URL check is a periodic HTTP request to the worker's health endpoint. A monitor stall is a
period in which the health monitor's own loop did not run.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from procguard.guard.monitoring.rules import WorkerHealth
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
    UrlCheckRule,
    UrlCheckStarted,
    Usage,
    WatchdogTriggered,
)
from procguard.wire.progress_messages import Report

MIB = 1 << 20
RULES = Rules(memory_threshold_bytes=100 * MIB, sample_interval_s=1.0)
NO_IDLE_DETECTION = Rules(idle_fails=False)


class SimulatedWorker:
    """A WorkerHealth, a virtual clock, and a simulated process with adjustable CPU, memory and output."""

    def __init__(self, rules: Rules = RULES, *, started: bool = True, at: float = 1000.0) -> None:
        self.now = at
        self.health = WorkerHealth(rules)
        self.failures: list[Failed] = []
        self.recoveries = 0
        self.url_checks: list[int] = []
        self.samples = {False: 0, True: 0}
        self.root = Usage(0.0, MIB, (1, 0))
        self.children = Usage(0.0, 0)
        if started:
            self.send(Started(77))

    def send(self, *events: Event) -> SimulatedWorker:
        for event in events:
            self._perform(self.health.step(event, self.now))
        return self

    def advance(
        self, span_s: float, cpu: float = 0.0, child_cpu: float = 0.0, writes: bool = False
    ) -> SimulatedWorker:
        """Advance the clock through each deadline while the process works at the given rates."""
        end = self.now + span_s
        while self.now < end:
            due = self.health.next_deadline()
            assert due is None or due > self.now, (
                "a deadline that is due again immediately would make the monitor spin"
            )
            until = end if due is None else min(due, end)
            spent = until - self.now
            written = (self.root.output[0], self.root.output[1] + writes)
            self.root = Usage(self.root.cpu_s + cpu * spent, self.root.memory_bytes, written)
            self.children = Usage(self.children.cpu_s + child_cpu * spent, self.children.memory_bytes)
            self.now = until
            if until == due:
                self.send(Tick())
        return self

    def complete_url_check(self, good: bool) -> SimulatedWorker:
        """Start and complete the most recently requested URL check."""
        return self.send(
            UrlCheckStarted(self.url_checks[-1]), UrlCheckDone(self.url_checks[-1], good, "HTTP status 503")
        )

    @property
    def status(self) -> HealthStatus:
        return self.health.status(self.now)

    @property
    def causes(self) -> list[Cause]:
        return [failure.cause for failure in self.failures]

    def _perform(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Failed():
                    self.failures.append(effect)
                case Recovered():
                    self.recoveries += 1
                case CheckUrl():
                    self.url_checks.append(effect.number)
                case Sample():
                    self.samples[effect.whole_tree] += 1
                    usage = Usage(self.root.cpu_s, self.root.memory_bytes)
                    if effect.whole_tree:
                        usage = self.root
                        cpu_s = usage.cpu_s + self.children.cpu_s
                        memory = usage.memory_bytes + self.children.memory_bytes
                        usage = Usage(cpu_s, memory, usage.output)
                    self.send(Sampled(usage, effect.whole_tree))


# --- starts and exits ---


def test_worker_that_never_started_has_unknown_status() -> None:
    worker = SimulatedWorker(started=False)
    assert worker.status is HealthStatus.UNKNOWN
    assert worker.health.next_deadline() is None


def test_worker_without_a_readiness_check_is_healthy_immediately() -> None:
    assert SimulatedWorker().status is HealthStatus.HEALTHY


@pytest.mark.parametrize(
    ("exit_event", "status", "causes"),
    [
        (Ended(True, "exit code 3"), HealthStatus.DEAD, [Cause.DIED]),
        (Ended(True, "killed by SIGKILL", defunct=True), HealthStatus.ZOMBIE, [Cause.DEFUNCT]),
        (Ended(False, "exit code 0"), HealthStatus.STOPPED, []),
        (Ended(False, "stopped by operator", defunct=True), HealthStatus.STOPPED, []),
    ],
)
def test_failed_exit_makes_the_status_dead_or_zombie_and_any_other_exit_makes_it_stopped(
    exit_event: Ended, status: HealthStatus, causes: list[Cause]
) -> None:
    worker = SimulatedWorker().send(exit_event)
    assert worker.status is status
    assert worker.causes == causes
    assert worker.health.next_deadline() is None


def test_exit_after_a_heartbeat_timeout_is_not_reported_as_a_second_failure() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(Heartbeat()).advance(10.0)
    assert worker.causes == [Cause.NO_HEARTBEAT]
    worker.advance(100.0).send(Ended(True, "killed by SIGKILL"))
    assert worker.causes == [Cause.NO_HEARTBEAT]
    assert worker.status is HealthStatus.DEAD
    assert worker.health.reasons() == ("no heartbeat for 10.0 s",)


def test_restart_clears_the_previous_heartbeat_deadline() -> None:
    worker = (
        SimulatedWorker(NO_IDLE_DETECTION)
        .send(Heartbeat())
        .advance(10.0)
        .send(Ended(True, "exit code 1"), Started(78))
    )
    assert worker.status is HealthStatus.HEALTHY
    assert worker.advance(1000.0).causes == [Cause.NO_HEARTBEAT]


def test_events_after_an_exit_are_ignored() -> None:
    worker = SimulatedWorker().send(Ended(True, "exit code 1"))
    worker.send(
        Heartbeat(),
        Ready(),
        Notified(),
        WatchdogTriggered(),
        Stopping(),
        TimeoutExtended(5.0),
        Sampled(worker.root),
        Ended(True, "x"),
    )
    assert worker.causes == [Cause.DIED]
    assert worker.status is HealthStatus.DEAD


# --- heartbeats ---


def test_failure_to_launch_a_crashed_worker_again_is_reported_as_a_second_failure() -> None:
    worker = SimulatedWorker().send(Ended(True, "exit code 3"))
    before = len(worker.failures)
    worker.send(Ended(True, "could not be started: no such file", never_started=True))
    assert len(worker.failures) == before + 1


def test_heartbeat_timeout_does_not_apply_before_the_first_heartbeat() -> None:
    assert SimulatedWorker(NO_IDLE_DETECTION).advance(10_000.0).causes == []


def test_worker_becomes_unresponsive_one_heartbeat_timeout_after_its_first_heartbeat() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).advance(3.0).send(Heartbeat()).advance(9.999)
    assert worker.status is HealthStatus.HEALTHY
    worker.advance(0.001)
    assert worker.status is HealthStatus.UNRESPONSIVE
    assert worker.failures[0].hung


def test_each_heartbeat_renews_the_deadline() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION)
    for _ in range(100):
        worker.send(Heartbeat()).advance(9.0)
    assert worker.causes == []


def test_unresponsive_worker_recovers_on_a_heartbeat_and_fails_again_at_the_next_timeout() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(Heartbeat()).advance(20.0).send(Heartbeat())
    assert (worker.status, worker.recoveries) == (HealthStatus.HEALTHY, 1)
    assert worker.advance(10.0).causes == [Cause.NO_HEARTBEAT] * 2


def test_health_of_a_worker_without_a_local_process_depends_only_on_heartbeats() -> None:
    worker = SimulatedWorker(RULES, started=False).send(Heartbeat())
    assert worker.status is HealthStatus.HEALTHY
    assert worker.advance(10.0).status is HealthStatus.UNRESPONSIVE
    assert worker.send(Heartbeat()).status is HealthStatus.HEALTHY


def test_out_of_order_heartbeat_does_not_shorten_the_deadline() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(Heartbeat())
    worker.health.step(Heartbeat(), worker.now - 5.0)
    assert worker.advance(9.9).causes == []


# --- sd_notify messages ---


def test_notify_worker_is_starting_until_it_is_ready() -> None:
    worker = SimulatedWorker(Rules(ready_expected=True, idle_fails=False))
    assert worker.status is HealthStatus.STARTING
    assert worker.advance(29.9).send(Ready()).status is HealthStatus.HEALTHY
    assert worker.advance(1000.0).causes == []


def test_notify_worker_fails_if_not_ready_in_time() -> None:
    worker = SimulatedWorker(Rules(ready_expected=True, idle_fails=False)).advance(30.0)
    assert worker.causes == [Cause.NOT_READY]
    assert worker.send(Ready()).status is HealthStatus.HEALTHY


def test_extend_timeout_message_postpones_the_deadline_for_becoming_ready() -> None:
    worker = (
        SimulatedWorker(Rules(ready_expected=True, idle_fails=False))
        .advance(25.0)
        .send(TimeoutExtended(60.0))
    )
    assert worker.advance(59.9).status is HealthStatus.STARTING
    assert worker.advance(0.1).causes == [Cause.NOT_READY]


def test_extend_timeout_message_postpones_the_heartbeat_deadline() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(Heartbeat(), TimeoutExtended(60.0)).advance(59.9)
    assert worker.causes == []
    assert worker.advance(0.1).causes == [Cause.NO_HEARTBEAT]


def test_worker_that_notifies_without_ready_is_starting_until_the_start_period_ends() -> None:
    """A worker that need not send ``READY=1`` sends another sd_notify message, and later becomes healthy."""
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(Notified())
    assert worker.status is HealthStatus.STARTING
    assert worker.advance(30.0).status is HealthStatus.HEALTHY
    assert worker.causes == []


def test_watchdog_trigger_message_fails_the_worker_immediately() -> None:
    """A worker sends the sd_notify message ``WATCHDOG=trigger`` to declare itself failed."""
    assert SimulatedWorker().send(WatchdogTriggered()).causes == [Cause.WATCHDOG_TRIGGERED]


def test_a_worker_may_set_its_own_heartbeat_timeout() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(HeartbeatTimeoutSet(60.0)).advance(59.9)
    assert worker.causes == []
    assert worker.advance(0.1).failures[0].text == "no heartbeat for 60.0 s"


def test_worker_that_announces_its_stop_gets_the_stop_timeout_instead_of_the_heartbeat_timeout() -> None:
    """After sending ``STOPPING=1``, a worker fails only if it has not exited within the stop timeout."""
    worker = SimulatedWorker(Rules(stop_timeout_s=20.0)).send(Heartbeat(), Stopping()).advance(19.9)
    assert worker.causes == []
    assert worker.advance(0.1).causes == [Cause.NOT_STOPPING]


def test_clean_exit_after_a_stopping_notification_is_not_a_failure() -> None:
    worker = (
        SimulatedWorker()
        .send(Heartbeat(), Stopping())
        .advance(5.0)
        .send(Ended(False, "exit code 0"))
        .advance(100.0)
    )
    assert (worker.status, worker.causes) == (HealthStatus.STOPPED, [])


# --- idleness ---


def test_worker_idle_for_the_full_timeout_after_its_start_period_is_unresponsive() -> None:
    worker = SimulatedWorker().advance(30.0)
    assert worker.advance(10.0).causes == []
    assert worker.advance(8.0).causes == [Cause.IDLE]
    assert worker.status is HealthStatus.UNRESPONSIVE


def test_idle_detection_waits_for_the_start_period() -> None:
    worker = SimulatedWorker(Rules(start_period_s=600.0, memory_threshold_bytes=100 * MIB)).advance(610.0)
    assert worker.causes == []
    assert worker.advance(10.0).causes == [Cause.IDLE]


def test_idle_worker_does_not_fail_if_idle_detection_is_disabled() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).advance(1000.0)
    assert (worker.causes, worker.samples[False]) == ([], 0)


def test_worker_is_idle_only_if_its_cpu_use_is_below_the_threshold() -> None:
    assert SimulatedWorker().advance(1000.0, cpu=0.0101).causes == []
    assert SimulatedWorker().advance(1000.0, cpu=0.0099).causes == [Cause.IDLE]


def test_worker_whose_memory_use_equals_the_threshold_is_not_idle() -> None:
    worker = SimulatedWorker()
    worker.root = Usage(0.0, 100 * MIB, (1, 0))
    assert worker.advance(1000.0).causes == []


def test_worker_that_writes_output_is_not_idle() -> None:
    assert SimulatedWorker().advance(1000.0, writes=True).causes == []


def test_worker_fails_as_idle_after_it_stops_writing_output() -> None:
    worker = SimulatedWorker().advance(1000.0, writes=True).advance(26.0)
    assert worker.causes == [Cause.IDLE]


def test_brief_activity_resets_the_idle_timer() -> None:
    worker = SimulatedWorker().advance(38.0)
    assert worker.advance(3.0, cpu=1.0).advance(9.0).causes == []
    assert worker.advance(7.0).causes == [Cause.IDLE]


def test_worker_is_not_idle_while_its_child_process_uses_the_cpu() -> None:
    worker = SimulatedWorker().advance(1000.0, child_cpu=0.5)
    assert worker.causes == []
    assert worker.samples[True] < 200 < worker.samples[False]
    assert worker.advance(30.0).causes == [Cause.IDLE]


def test_memory_of_child_processes_counts_as_activity_and_is_sampled_at_a_limited_rate() -> None:
    worker = SimulatedWorker()
    worker.children = Usage(0.0, 500 * MIB)
    assert worker.advance(1000.0).causes == []
    assert worker.samples[True] <= 110


def test_cpu_and_memory_use_is_not_sampled_for_a_worker_that_sends_heartbeats() -> None:
    worker = SimulatedWorker().send(Heartbeat())
    for _ in range(100):
        worker.advance(5.0).send(Heartbeat())
    assert (worker.causes, worker.samples) == ([], {False: 0, True: 0})


@pytest.mark.parametrize("notification", [Ready(), Notified()])
def test_worker_that_keeps_sending_sd_notify_messages_is_not_idle(notification: Event) -> None:
    worker = SimulatedWorker().advance(30.0)
    for _ in range(20):
        worker.advance(9.0).send(notification)
    assert worker.causes == []


def test_worker_whose_cpu_and_memory_use_cannot_be_read_is_not_considered_idle() -> None:
    worker = SimulatedWorker()
    worker.root = Usage(0.0, 0)
    health, now = worker.health, worker.now
    for _ in range(100):
        now = health.next_deadline() or now
        effects = health.step(Tick(), now)
        assert effects == (Sample(),)
        assert health.step(Sampled(None), now) == ()


def test_worker_that_failed_as_idle_recovers_when_it_uses_the_cpu_again() -> None:
    worker = SimulatedWorker().advance(60.0)
    assert worker.causes == [Cause.IDLE]
    assert worker.advance(3.0, cpu=1.0).status is HealthStatus.HEALTHY


# --- the health URL ---

URL = UrlCheckRule(interval_s=5.0, timeout_s=2.0, failures_max=3)
SERVER = Rules(idle_fails=False, url=URL, start_period_s=30.0)


def tick_if_due(worker: SimulatedWorker) -> SimulatedWorker:
    """Send a Tick if a deadline is due, as the monitor loop does."""
    return worker.send(Tick()) if (worker.health.next_deadline() or 0.0) <= worker.now else worker


def test_worker_is_starting_until_a_url_check_succeeds_or_the_start_period_ends() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER))
    assert (worker.url_checks, worker.status) == ([1], HealthStatus.STARTING)
    assert worker.complete_url_check(True).status is HealthStatus.HEALTHY
    assert tick_if_due(SimulatedWorker(SERVER)).advance(29.9).status is HealthStatus.STARTING
    assert tick_if_due(SimulatedWorker(SERVER)).advance(30.0).status is HealthStatus.HEALTHY


def test_monitor_stall_does_not_time_out_a_url_check() -> None:
    worker = (
        tick_if_due(SimulatedWorker(SERVER)).complete_url_check(True).advance(5.0).send(UrlCheckStarted(2))
    )
    worker.now += 600.0
    worker.send(MonitorStalled(), Tick())
    assert worker.health.reasons() == ()
    assert worker.advance(2.0).health.reasons() != ()


def test_successful_url_checks_keep_the_worker_healthy() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER)).complete_url_check(True)
    assert worker.status is HealthStatus.HEALTHY
    for _ in range(50):
        worker.advance(5.0).complete_url_check(True)
    assert worker.url_checks == list(range(1, 52))
    assert worker.causes == []


def test_consecutive_url_check_failures_make_the_worker_unhealthy() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER)).complete_url_check(True)
    for good in (False, False, True, False, False):
        worker.advance(5.0).complete_url_check(good)
    assert worker.causes == []
    assert worker.health.reasons() == ("2 recent health checks failed: HTTP status 503",)
    worker.advance(5.0).complete_url_check(False)
    assert worker.causes == [Cause.URL_FAILS]
    assert worker.status is HealthStatus.UNHEALTHY
    worker.advance(5.0).complete_url_check(True)
    assert (worker.status, worker.recoveries) == (HealthStatus.HEALTHY, 1)


def test_url_check_failures_during_the_start_period_do_not_count() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER)).complete_url_check(False)
    for _ in range(5):
        worker.advance(5.0).complete_url_check(False)
    assert (worker.causes, worker.now) == ([], 1025.0)
    for _ in range(3):
        worker.advance(5.0).complete_url_check(False)
    assert (worker.causes, worker.now) == ([Cause.URL_FAILS], 1040.0)


def test_url_check_that_times_out_counts_as_failed_and_its_late_response_is_ignored() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER)).complete_url_check(True)
    worker.advance(5.0).send(UrlCheckStarted(2)).advance(2.0)
    assert worker.health.reasons() == ("1 recent health checks failed: no response within 2 s",)
    worker.send(UrlCheckDone(2, True, "HTTP status 200"))
    assert worker.health.reasons() != ()
    assert worker.advance(3.0).url_checks == [1, 2, 3]


def test_response_to_a_url_check_from_before_a_worker_restart_is_ignored() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER)).send(
        UrlCheckStarted(1), Ended(True, "exit code 1"), Started(78), Tick()
    )
    assert worker.url_checks == [1, 2]
    assert (
        worker.send(UrlCheckStarted(2), UrlCheckDone(1, True, "HTTP status 200")).status
        is HealthStatus.STARTING
    )
    assert worker.send(UrlCheckDone(2, True, "HTTP status 200")).status is HealthStatus.HEALTHY


def test_url_check_that_never_returns_counts_as_repeated_failures() -> None:
    worker = (
        tick_if_due(SimulatedWorker(SERVER))
        .complete_url_check(True)
        .advance(5.0)
        .send(UrlCheckStarted(2))
        .advance(60.0)
    )
    assert worker.causes == [Cause.URL_FAILS]
    assert worker.url_checks == [1, 2]


def test_url_check_that_is_queued_but_not_yet_started_does_not_time_out() -> None:
    worker = tick_if_due(SimulatedWorker(SERVER)).complete_url_check(True).advance(1000.0)
    assert (worker.causes, worker.url_checks) == ([], [1, 2])


def test_worker_with_successful_url_checks_is_not_idle() -> None:
    rules = Rules(url=URL, memory_threshold_bytes=100 * MIB, heartbeat_timeout_s=10.0)
    worker = tick_if_due(SimulatedWorker(rules)).complete_url_check(True)
    for _ in range(50):
        worker.advance(5.0).complete_url_check(True)
    assert worker.causes == []


@pytest.mark.parametrize("interval_s", [0.5, 2.0, 7.0])
def test_url_check_deadlines_advance_for_an_interval_below_at_or_above_the_timeout(interval_s: float) -> None:
    """After a check times out, the next deadline must be in the future, or the monitor would busy-loop."""
    worker = tick_if_due(SimulatedWorker(Rules(idle_fails=False, url=UrlCheckRule(interval_s, 2.0, 10**9))))
    for _ in range(20):
        worker.advance(interval_s)
        worker.send(UrlCheckStarted(worker.url_checks[-1]))
        worker.advance(2.5).send(UrlCheckDone(worker.url_checks[-1], False, "x"))
    assert worker.causes == []


# --- the monitor's own stall ---


def test_monitor_stall_restarts_the_heartbeat_timeout_instead_of_failing_the_worker() -> None:
    worker = SimulatedWorker(NO_IDLE_DETECTION).send(Heartbeat())
    worker.now += 600.0
    worker.send(MonitorStalled(), Tick())
    assert worker.causes == []
    assert worker.advance(9.9).causes == []
    assert worker.advance(0.1).causes == [Cause.NO_HEARTBEAT]


def test_monitor_stall_restarts_the_start_period() -> None:
    worker = SimulatedWorker(Rules(ready_expected=True, idle_fails=False)).advance(29.0)
    worker.now += 600.0
    worker.send(MonitorStalled(), Tick())
    assert worker.advance(29.9).causes == []
    assert worker.advance(0.1).causes == [Cause.NOT_READY]


def test_monitor_stall_resets_the_idle_timer() -> None:
    worker = SimulatedWorker().advance(38.0)
    worker.now += 600.0
    worker.send(MonitorStalled(), Tick())
    assert worker.advance(10.0).causes == []
    assert worker.advance(7.0).causes == [Cause.IDLE]


def test_progress_reports_renew_and_pause_the_heartbeat_timeout_but_do_not_start_it():
    """A progress report is a message in which a worker states its training step or declares a pause.

    Once a heartbeat has started the timeout, a new step renews it and a pause suspends it.
    """
    health = WorkerHealth(NO_IDLE_DETECTION)
    health.step(Started(1), 0.0)
    health.step(Reported(1, Report(1, step=1)), 1.0)
    assert health.next_deadline() is None
    health.step(Heartbeat(), 2.0)
    health.step(Reported(1, Report(1, step=2)), 5.0)
    assert health.next_deadline() == 15.0
    health.step(Reported(2, Report(2, paused=1, is_state=True)), 6.0)
    assert health.next_deadline() is None
    health.step(Reported(2, Report(2, is_state=True)), 100.0)
    assert health.next_deadline() == 110.0
