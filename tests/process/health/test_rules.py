"""The health rules of one worker, in virtual time."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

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
from procguard.process.health.rules import WorkerHealth
from procguard.wire.progress_messages import Report

MIB = 1 << 20
RULES = Rules(memory_threshold_bytes=100 * MIB, sample_interval_s=1.0)
SILENT = Rules(idle_fails=False)


class Story:
    """A WorkerHealth, a virtual clock, and a simulated process with adjustable CPU, memory and output."""

    def __init__(self, rules: Rules = RULES, *, started: bool = True, at: float = 1000.0) -> None:
        self.now = at
        self.health = WorkerHealth(rules)
        self.failures: list[Failed] = []
        self.recoveries = 0
        self.questions: list[int] = []
        self.looks = {False: 0, True: 0}
        self.root = Usage(0.0, MIB, (1, 0))
        self.children = Usage(0.0, 0)
        if started:
            self.tell(Started(77))

    def tell(self, *events: Event) -> Story:
        for event in events:
            self._perform(self.health.step(event, self.now))
        return self

    def advance(self, span_s: float, cpu: float = 0.0, child_cpu: float = 0.0, writes: bool = False) -> Story:
        """Advance the clock through each deadline while the process works at the given rates."""
        end = self.now + span_s
        while self.now < end:
            due = self.health.due()
            assert due is None or due > self.now, "due again at once: the loop would spin"
            until = end if due is None else min(due, end)
            spent = until - self.now
            written = (self.root.output[0], self.root.output[1] + writes)
            self.root = Usage(self.root.cpu_s + cpu * spent, self.root.memory_bytes, written)
            self.children = Usage(self.children.cpu_s + child_cpu * spent, self.children.memory_bytes)
            self.now = until
            if until == due:
                self.tell(Tick())
        return self

    def answer(self, good: bool) -> Story:
        """Start and complete the most recently requested URL check."""
        return self.tell(
            UrlCheckStarted(self.questions[-1]), UrlCheckDone(self.questions[-1], good, "HTTP status 503")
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
                    self.questions.append(effect.number)
                case Sample():
                    self.looks[effect.whole_tree] += 1
                    usage = Usage(self.root.cpu_s, self.root.memory_bytes)
                    if effect.whole_tree:
                        usage = self.root
                        cpu_s = usage.cpu_s + self.children.cpu_s
                        memory = usage.memory_bytes + self.children.memory_bytes
                        usage = Usage(cpu_s, memory, usage.output)
                    self.tell(Sampled(usage, effect.whole_tree))


# --- starts and exits ---


def test_worker_that_never_started_has_unknown_status() -> None:
    story = Story(started=False)
    assert story.status is HealthStatus.UNKNOWN
    assert story.health.due() is None


def test_worker_without_a_readiness_check_is_healthy_immediately() -> None:
    assert Story().status is HealthStatus.HEALTHY


@pytest.mark.parametrize(
    ("ended", "status", "causes"),
    [
        (Ended(True, "exit code 3"), HealthStatus.DEAD, [Cause.DIED]),
        (Ended(True, "killed by SIGKILL", defunct=True), HealthStatus.ZOMBIE, [Cause.DEFUNCT]),
        (Ended(False, "exit code 0"), HealthStatus.STOPPED, []),
        (Ended(False, "stopped by operator", defunct=True), HealthStatus.STOPPED, []),
    ],
)
def test_exit_determines_the_health_status(ended: Ended, status: HealthStatus, causes: list[Cause]) -> None:
    story = Story().tell(ended)
    assert story.status is status
    assert story.causes == causes
    assert story.health.due() is None


def test_worker_fails_only_once_per_run() -> None:
    story = Story(SILENT).tell(Heartbeat()).advance(10.0)
    assert story.causes == [Cause.NO_HEARTBEAT]
    story.advance(100.0).tell(Ended(True, "killed by SIGKILL"))
    assert story.causes == [Cause.NO_HEARTBEAT]
    assert story.status is HealthStatus.DEAD
    assert story.health.reasons() == ("no heartbeat for 10.0 s",)


def test_restart_clears_the_previous_heartbeat_deadline() -> None:
    story = Story(SILENT).tell(Heartbeat()).advance(10.0).tell(Ended(True, "exit code 1"), Started(78))
    assert story.status is HealthStatus.HEALTHY
    assert story.advance(1000.0).causes == [Cause.NO_HEARTBEAT]


def test_events_after_an_exit_are_ignored() -> None:
    story = Story().tell(Ended(True, "exit code 1"))
    story.tell(
        Heartbeat(),
        Ready(),
        Notified(),
        WatchdogTriggered(),
        Stopping(),
        TimeoutExtended(5.0),
        Sampled(story.root),
        Ended(True, "x"),
    )
    assert story.causes == [Cause.DIED]
    assert story.status is HealthStatus.DEAD


# --- heartbeats ---


def test_failed_restart_is_reported_as_a_new_failure() -> None:
    story = Story().tell(Ended(True, "exit code 3"))
    before = len(story.failures)
    story.tell(Ended(True, "could not be started: no such file", never_started=True))
    assert len(story.failures) == before + 1


def test_heartbeat_timeout_does_not_apply_before_the_first_heartbeat() -> None:
    assert Story(SILENT).advance(10_000.0).causes == []


def test_first_heartbeat_starts_the_timeout() -> None:
    story = Story(SILENT).advance(3.0).tell(Heartbeat()).advance(9.999)
    assert story.status is HealthStatus.HEALTHY
    story.advance(0.001)
    assert story.status is HealthStatus.UNRESPONSIVE
    assert story.failures[0].hung


def test_each_heartbeat_renews_the_deadline() -> None:
    story = Story(SILENT)
    for _ in range(100):
        story.tell(Heartbeat()).advance(9.0)
    assert story.causes == []


def test_heartbeat_recovers_a_worker_and_the_next_timeout_fails_it_again() -> None:
    story = Story(SILENT).tell(Heartbeat()).advance(20.0).tell(Heartbeat())
    assert (story.status, story.recoveries) == (HealthStatus.HEALTHY, 1)
    assert story.advance(10.0).causes == [Cause.NO_HEARTBEAT] * 2


def test_remote_worker_health_depends_only_on_heartbeats() -> None:
    story = Story(RULES, started=False).tell(Heartbeat())
    assert story.status is HealthStatus.HEALTHY
    assert story.advance(10.0).status is HealthStatus.UNRESPONSIVE
    assert story.tell(Heartbeat()).status is HealthStatus.HEALTHY


def test_out_of_order_heartbeat_does_not_shorten_the_deadline() -> None:
    story = Story(SILENT).tell(Heartbeat())
    story.health.step(Heartbeat(), story.now - 5.0)
    assert story.advance(9.9).causes == []


# --- sd_notify messages ---


def test_notify_worker_is_starting_until_it_is_ready() -> None:
    story = Story(Rules(ready_expected=True, idle_fails=False))
    assert story.status is HealthStatus.STARTING
    assert story.advance(29.9).tell(Ready()).status is HealthStatus.HEALTHY
    assert story.advance(1000.0).causes == []


def test_notify_worker_fails_if_not_ready_in_time() -> None:
    story = Story(Rules(ready_expected=True, idle_fails=False)).advance(30.0)
    assert story.causes == [Cause.NOT_READY]
    assert story.tell(Ready()).status is HealthStatus.HEALTHY


def test_timeout_extension_delays_the_readiness_deadline() -> None:
    story = Story(Rules(ready_expected=True, idle_fails=False)).advance(25.0).tell(TimeoutExtended(60.0))
    assert story.advance(59.9).status is HealthStatus.STARTING
    assert story.advance(0.1).causes == [Cause.NOT_READY]


def test_timeout_extension_delays_the_heartbeat_deadline() -> None:
    story = Story(SILENT).tell(Heartbeat(), TimeoutExtended(60.0)).advance(59.9)
    assert story.causes == []
    assert story.advance(0.1).causes == [Cause.NO_HEARTBEAT]


def test_notification_before_ready_means_starting_until_the_start_period_expires() -> None:
    story = Story(SILENT).tell(Notified())
    assert story.status is HealthStatus.STARTING
    assert story.advance(30.0).status is HealthStatus.HEALTHY
    assert story.causes == []


def test_watchdog_trigger_fails_the_worker() -> None:
    assert Story().tell(WatchdogTriggered()).causes == [Cause.WATCHDOG_TRIGGERED]


def test_a_worker_may_set_its_own_heartbeat_timeout() -> None:
    story = Story(SILENT).tell(HeartbeatTimeoutSet(60.0)).advance(59.9)
    assert story.causes == []
    assert story.advance(0.1).failures[0].text == "no heartbeat for 60.0 s"


def test_stopping_replaces_the_heartbeat_timeout_with_the_stop_timeout() -> None:
    story = Story(Rules(stop_timeout_s=20.0)).tell(Heartbeat(), Stopping()).advance(19.9)
    assert story.causes == []
    assert story.advance(0.1).causes == [Cause.NOT_STOPPING]


def test_clean_exit_after_stopping_is_not_a_failure() -> None:
    story = (
        Story().tell(Heartbeat(), Stopping()).advance(5.0).tell(Ended(False, "exit code 0")).advance(100.0)
    )
    assert (story.status, story.causes) == (HealthStatus.STOPPED, [])


# --- idleness ---


def test_idle_for_a_whole_timeout_after_the_start_period_is_unresponsive() -> None:
    story = Story().advance(30.0)
    assert story.advance(10.0).causes == []
    assert story.advance(8.0).causes == [Cause.IDLE]
    assert story.status is HealthStatus.UNRESPONSIVE


def test_idle_detection_waits_for_the_start_period() -> None:
    story = Story(Rules(start_period_s=600.0, memory_threshold_bytes=100 * MIB)).advance(610.0)
    assert story.causes == []
    assert story.advance(10.0).causes == [Cause.IDLE]


def test_idle_detection_is_off_without_zombie_detection() -> None:
    story = Story(SILENT).advance(1000.0)
    assert (story.causes, story.looks[False]) == ([], 0)


def test_cpu_at_the_threshold_is_not_idle() -> None:
    assert Story().advance(1000.0, cpu=0.0101).causes == []
    assert Story().advance(1000.0, cpu=0.0099).causes == [Cause.IDLE]


def test_memory_at_the_threshold_is_not_idle() -> None:
    story = Story()
    story.root = Usage(0.0, 100 * MIB, (1, 0))
    assert story.advance(1000.0).causes == []


def test_worker_that_writes_output_is_not_idle() -> None:
    assert Story().advance(1000.0, writes=True).causes == []


def test_worker_is_idle_once_its_output_stops() -> None:
    story = Story().advance(1000.0, writes=True).advance(26.0)
    assert story.causes == [Cause.IDLE]


def test_brief_activity_resets_the_idle_timer() -> None:
    story = Story().advance(38.0)
    assert story.advance(3.0, cpu=1.0).advance(9.0).causes == []
    assert story.advance(7.0).causes == [Cause.IDLE]


def test_a_shell_that_waits_for_its_trainer_is_not_hung() -> None:
    story = Story().advance(1000.0, child_cpu=0.5)
    assert story.causes == []
    assert story.looks[True] < 200 < story.looks[False]
    assert story.advance(30.0).causes == [Cause.IDLE]


def test_memory_of_children_counts_and_tree_sampling_is_rate_limited() -> None:
    story = Story()
    story.children = Usage(0.0, 500 * MIB)
    assert story.advance(1000.0).causes == []
    assert story.looks[True] <= 110


def test_worker_with_heartbeats_is_never_sampled() -> None:
    story = Story().tell(Heartbeat())
    for _ in range(100):
        story.advance(5.0).tell(Heartbeat())
    assert (story.causes, story.looks) == ([], {False: 0, True: 0})


@pytest.mark.parametrize("word", [Ready(), Notified()])
def test_notification_counts_as_activity(word: Event) -> None:
    story = Story().advance(30.0)
    for _ in range(20):
        story.advance(9.0).tell(word)
    assert story.causes == []


def test_worker_that_cannot_be_sampled_is_not_idle() -> None:
    story = Story()
    story.root = Usage(0.0, 0)
    health, now = story.health, story.now
    for _ in range(100):
        now = health.due() or now
        effects = health.step(Tick(), now)
        assert effects == (Sample(),)
        assert health.step(Sampled(None), now) == ()


def test_idle_worker_recovers_when_it_works_again() -> None:
    story = Story().advance(60.0)
    assert story.causes == [Cause.IDLE]
    assert story.advance(3.0, cpu=1.0).status is HealthStatus.HEALTHY


# --- the health URL ---

URL = UrlCheckRule(interval_s=5.0, timeout_s=2.0, failures_max=3)
SERVER = Rules(idle_fails=False, url=URL, start_period_s=30.0)


def asked(story: Story) -> Story:
    """Send a Tick if a deadline is due, as the monitor loop does."""
    return story.tell(Tick()) if (story.health.due() or 0.0) <= story.now else story


def test_worker_is_starting_until_a_url_check_succeeds_or_the_start_period_ends() -> None:
    story = asked(Story(SERVER))
    assert (story.questions, story.status) == ([1], HealthStatus.STARTING)
    assert story.answer(True).status is HealthStatus.HEALTHY
    assert asked(Story(SERVER)).advance(29.9).status is HealthStatus.STARTING
    assert asked(Story(SERVER)).advance(30.0).status is HealthStatus.HEALTHY


def test_monitor_stall_does_not_time_out_a_url_check() -> None:
    story = asked(Story(SERVER)).answer(True).advance(5.0).tell(UrlCheckStarted(2))
    story.now += 600.0
    story.tell(MonitorStalled(), Tick())
    assert story.health.reasons() == ()
    assert story.advance(2.0).health.reasons() != ()


def test_successful_url_checks_keep_the_worker_healthy() -> None:
    story = asked(Story(SERVER)).answer(True)
    assert story.status is HealthStatus.HEALTHY
    for _ in range(50):
        story.advance(5.0).answer(True)
    assert story.questions == list(range(1, 52))
    assert story.causes == []


def test_consecutive_url_check_failures_make_the_worker_unhealthy() -> None:
    story = asked(Story(SERVER)).answer(True)
    for good in (False, False, True, False, False):
        story.advance(5.0).answer(good)
    assert story.causes == []
    assert story.health.reasons() == ("2 recent health checks failed: HTTP status 503",)
    story.advance(5.0).answer(False)
    assert story.causes == [Cause.URL_FAILS]
    assert story.status is HealthStatus.UNHEALTHY
    story.advance(5.0).answer(True)
    assert (story.status, story.recoveries) == (HealthStatus.HEALTHY, 1)


def test_url_check_failures_during_the_start_period_do_not_count() -> None:
    story = asked(Story(SERVER)).answer(False)
    for _ in range(5):
        story.advance(5.0).answer(False)
    assert (story.causes, story.now) == ([], 1025.0)
    for _ in range(3):
        story.advance(5.0).answer(False)
    assert (story.causes, story.now) == ([Cause.URL_FAILS], 1040.0)


def test_url_check_timeout_is_a_failure_and_its_late_response_is_ignored() -> None:
    story = asked(Story(SERVER)).answer(True)
    story.advance(5.0).tell(UrlCheckStarted(2)).advance(2.0)
    assert story.health.reasons() == ("1 recent health checks failed: no response within 2 s",)
    story.tell(UrlCheckDone(2, True, "HTTP status 200"))
    assert story.health.reasons() != ()
    assert story.advance(3.0).questions == [1, 2, 3]


def test_url_response_from_the_previous_run_is_ignored() -> None:
    story = asked(Story(SERVER)).tell(UrlCheckStarted(1), Ended(True, "exit code 1"), Started(78), Tick())
    assert story.questions == [1, 2]
    assert (
        story.tell(UrlCheckStarted(2), UrlCheckDone(1, True, "HTTP status 200")).status
        is HealthStatus.STARTING
    )
    assert story.tell(UrlCheckDone(2, True, "HTTP status 200")).status is HealthStatus.HEALTHY


def test_stuck_url_check_keeps_counting_as_failures() -> None:
    story = asked(Story(SERVER)).answer(True).advance(5.0).tell(UrlCheckStarted(2)).advance(60.0)
    assert story.causes == [Cause.URL_FAILS]
    assert story.questions == [1, 2]


def test_queued_url_check_does_not_time_out() -> None:
    story = asked(Story(SERVER)).answer(True).advance(1000.0)
    assert (story.causes, story.questions) == ([], [1, 2])


def test_worker_with_successful_url_checks_is_not_idle() -> None:
    rules = Rules(url=URL, memory_threshold_bytes=100 * MIB, heartbeat_timeout_s=10.0)
    story = asked(Story(rules)).answer(True)
    for _ in range(50):
        story.advance(5.0).answer(True)
    assert story.causes == []


@pytest.mark.parametrize("interval_s", [0.5, 2.0, 7.0])
def test_url_checks_tolerate_any_ratio_of_interval_to_timeout(interval_s: float) -> None:
    story = asked(Story(Rules(idle_fails=False, url=UrlCheckRule(interval_s, 2.0, 10**9))))
    for _ in range(20):
        story.advance(interval_s)
        story.tell(UrlCheckStarted(story.questions[-1]))
        story.advance(2.5).tell(UrlCheckDone(story.questions[-1], False, "x"))
    assert story.causes == []


# --- the monitor's own stall ---


def test_monitor_stall_does_not_fail_the_worker() -> None:
    story = Story(SILENT).tell(Heartbeat())
    story.now += 600.0
    story.tell(MonitorStalled(), Tick())
    assert story.causes == []
    assert story.advance(9.9).causes == []
    assert story.advance(0.1).causes == [Cause.NO_HEARTBEAT]


def test_monitor_stall_restarts_the_start_period() -> None:
    story = Story(Rules(ready_expected=True, idle_fails=False)).advance(29.0)
    story.now += 600.0
    story.tell(MonitorStalled(), Tick())
    assert story.advance(29.9).causes == []
    assert story.advance(0.1).causes == [Cause.NOT_READY]


def test_monitor_stall_resets_the_idle_timer() -> None:
    story = Story().advance(38.0)
    story.now += 600.0
    story.tell(MonitorStalled(), Tick())
    assert story.advance(10.0).causes == []
    assert story.advance(7.0).causes == [Cause.IDLE]


def test_progress_reports_renew_and_pause_the_heartbeat_timeout_but_do_not_arm_it():
    health = WorkerHealth(SILENT)
    health.step(Started(1), 0.0)
    health.step(Reported(1, Report(1, step=1)), 1.0)
    assert health.due() is None
    health.step(Heartbeat(), 2.0)
    health.step(Reported(1, Report(1, step=2)), 5.0)
    assert health.due() == 15.0
    health.step(Reported(2, Report(2, paused=1, is_state=True)), 6.0)
    assert health.due() is None
    health.step(Reported(2, Report(2, is_state=True)), 100.0)
    assert health.due() == 110.0
