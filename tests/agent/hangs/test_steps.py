"""Hang and restart loop detection in the agent, the per-node process of a torchrun replacement.

Workers report their training steps to the agent. The progress timeout limits the time between steps. It is
either fixed or ``auto``, which derives it from the observed step times. A restart is stalled if the restarted
workers make no progress. A replica is one data-parallel copy of the model, which takes part in fault-tolerant
training through a torchft-style ``Manager``.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from procguard.agent.hangs.steps import Steps
from procguard.wire.progress_messages import Report, parse
from tests.agent.conftest import Run
from tests.agent.hangs.virtual_time import Detector
from tests.compatibility.release import PREVIOUS, unpack

RANKS = {100: 0, 101: 1}


def step_reports(*steps: int, pid: int = 100) -> list[Report]:
    return [Report(pid, step) for step in steps]


def stalled_counts(*reports: list[Report | int], has_failed: bool = True) -> list[int]:
    """Return the number of consecutive stalled restarts after each attempt.

    Each argument lists the events of one attempt: a step report, or the PID of a worker that sets a timer.
    """
    steps, found = Steps(), []
    for number, one in enumerate(reports):
        for report in one:
            steps.timer_set(report) if isinstance(report, int) else steps.report(report.pid, report.step)
        found.append(steps.end_round(number + 1 if has_failed else 1, RANKS))
    return found


def test_a_restart_counts_as_stalled_unless_it_exceeds_the_highest_step_of_earlier_attempts() -> None:
    assert stalled_counts(
        [*step_reports(1, 2, 3)], [*step_reports(2, 3)], [*step_reports(2)], [], [*step_reports(3, 4)]
    ) == [0, 1, 2, 3, 0]


def test_restarts_are_not_counted_as_stalled_without_step_reports() -> None:
    assert stalled_counts([], [], [], []) == [0, 0, 0, 0]
    assert stalled_counts([*step_reports(1, pid=999)], [], []) == [0, 0, 0], (
        "the rank that reported steps is now on another node"
    )


def test_a_restart_that_no_worker_failure_caused_does_not_count_as_stalled() -> None:
    assert stalled_counts([*step_reports(5)], [*step_reports(4)], [*step_reports(4)], has_failed=False) == [
        0,
        0,
        0,
    ]


def test_a_restart_is_not_stalled_if_one_worker_sets_a_watchdog_timer_twice() -> None:
    """Without step reports, a worker's second torchelastic timer in an attempt counts as progress."""
    assert stalled_counts([100, 100], [100], [101, 100], [100, 100]) == [0, 1, 2, 0]


class WatchedWorker:
    """A ``HangDetector`` that monitors one simulated worker in virtual time."""

    def __init__(self, timeout: float | str | None) -> None:
        self.now = 0.0
        self.watch = Detector(timeout, lambda: self.now)

    def after(self, seconds):
        """Advance the clock by ``seconds``, and return the alert that is due, if any."""
        self.now += seconds
        return self.watch.check()

    def steps(self, count: int, each_s: float) -> None:
        for _ in range(count):
            self.now += each_s
            self.watch.on_report(Report(100, round(self.now / each_s)))


def test_a_hang_triggers_one_alert_shortly_before_the_progress_timeout_and_one_when_it_expires() -> None:
    worker = WatchedWorker(40.0)
    worker.steps(2, 1.0)
    assert worker.watch.check() is None
    assert worker.after(30.0).is_early
    assert worker.watch.check() is None
    late = worker.after(10.0)
    assert late.why == "no step for 40 s after step 2 (typical step time: 1.00 s)"
    assert not late.no_restart_reason
    assert worker.watch.check() is None


def test_the_auto_timeout_causes_a_restart_only_after_enough_steps_were_observed() -> None:
    for count, is_confident in (50, False), (1000, True):
        worker = WatchedWorker("auto")
        worker.steps(count, 1.0)
        assert worker.after(50.0).is_early
        assert bool(worker.after(10.0).no_restart_reason) is not is_confident


@pytest.mark.parametrize(
    ("timeout", "has_manager", "expects_restart"),
    [(60.0, False, True), (None, False, False), (60.0, True, False)],
)
def test_a_script_without_step_reports_is_restarted_when_its_collectives_stop(
    timeout, has_manager, expects_restart
):
    """This applies only if the progress timeout is set explicitly and the script has no Manager."""
    worker = WatchedWorker(timeout)
    worker.watch.on_report(Report(100, collectives=True))
    if has_manager:
        worker.watch.on_report(Report(100, is_state=True, restart_timeout_s=0.0))
    for _ in range(15):
        assert worker.after(5.0) is None
        worker.watch.on_report(Report(100, collectives=True))
    assert worker.after(50.0).is_early
    assert bool(worker.after(10.0).no_restart_reason) is not expects_restart


def test_collectives_do_not_reset_the_progress_timeout_once_steps_are_reported():
    worker = WatchedWorker(10.0)
    worker.steps(1, 1.0)
    assert worker.after(8.0).is_early
    worker.watch.on_report(Report(100, collectives=True))
    assert not worker.after(2.0).no_restart_reason


def test_a_progress_report_without_a_step_number_starts_the_timeout_but_records_no_step():
    report = parse(b'{"version":1,"pid":100,"progress":1,"paused":0}')
    worker = WatchedWorker(10.0)
    worker.watch.on_report(report)
    assert worker.after(8.0).is_early
    assert not worker.after(2.0).no_restart_reason
    assert worker.watch.last_step is None


def test_a_hang_in_the_first_step_triggers_an_alert_if_the_script_has_a_manager():
    """The alert states that progress was expected, although no step has been reported yet."""
    worker = WatchedWorker(None)
    worker.watch.on_report(Report(100, is_state=True, restart_timeout_s=0.0))
    assert worker.after(50.0).is_early
    assert worker.after(10.0).expects_progress


def test_a_timeout_before_the_first_step_causes_a_warning_but_no_restart():
    worker = WatchedWorker(10.0)
    assert worker.after(100.0).is_early
    late = worker.after(1.0)
    assert late.no_restart_reason
    assert not late.expects_progress


@pytest.mark.parametrize(("next_ranks", "expects_restart"), [([0], True), ([5], False)])
def test_the_timeout_of_the_first_step_after_a_restart_is_extended_by_twice_the_startup_time(
    next_ranks, expects_restart
):
    """The startup time is how long the previous attempt took to report its first step.

    If the node is assigned other ranks, which have never reported a step, a timeout only causes a warning.
    """
    worker = WatchedWorker(10.0)
    worker.steps(1, 100.0)
    worker.watch.begin_round(1, RANKS, next_ranks)
    assert worker.after(8.0).is_early
    if expects_restart:
        assert worker.after(201.0) is None
    assert bool(worker.after(2.0).no_restart_reason) is not expects_restart


def test_the_auto_timeout_scales_with_slow_steps_and_is_suspended_during_a_pause() -> None:
    """With 90 s steps, 800 s without a step is tolerated, but 1000 s is not.

    The timeout no longer applies once the worker enters a ``pause_progress()`` block.
    """
    worker = WatchedWorker(None)
    worker.steps(20, 90.0)
    worker.now += 800.0
    assert not worker.watch.overdue_s
    worker.now += 200.0
    assert worker.watch.overdue_s == 1000.0
    worker.watch.on_report(Report(100, paused=1))
    assert not worker.watch.overdue_s
    assert worker.watch.check() is None


def test_after_a_hang_the_auto_timeout_is_doubled_until_training_passes_the_step_that_hung():
    worker = WatchedWorker("auto")
    worker.steps(1000, 1.0)
    for step, timeout_s in (990, 60.0), (1100, 120.0), (1200, 60.0), (1300, 60.0):
        assert worker.after(timeout_s - 1).is_early
        assert not worker.after(1.0).no_restart_reason
        worker.watch.begin_round(1, RANKS, [0])
        worker.watch.on_report(Report(100, step=step))


@pytest.mark.parametrize(("process_state", "is_hung"), [("S", False), ("T", True), ("X", True)])
def test_a_paused_progress_timeout_resumes_if_the_process_that_paused_it_is_suspended_or_exits(
    process_state, is_hung
):
    worker = WatchedWorker(10.0)
    worker.steps(1, 0.1)
    worker.watch.on_report(Report(200, paused=1))
    alerts = []
    for _ in range(30):
        worker.watch.poll({100: "S", 200: process_state}.get)
        alerts.append(worker.after(0.5))
    assert any(late and not late.is_early for late in alerts) is is_hung


@pytest.mark.parametrize(
    ("timeout", "manager_timeout_s", "is_left_behind", "restart_time_s"),
    [
        (None, 600.0, True, 600),
        (900.0, 600.0, True, 900),
        (None, 600.0, False, None),
        (None, 0.0, True, None),
    ],
)
def test_a_replica_that_hangs_after_its_peers_continued_without_it_is_restarted_after_a_timeout(
    timeout, manager_timeout_s, is_left_behind, restart_time_s
):
    """A replica whose peers continue training without it is said to be left behind.

    It is restarted after the progress timeout or, if that is not set, after the timeout that its Manager
    reports. Without a progress timeout, it is not restarted if it was not left behind or the Manager's
    timeout is 0.
    """
    worker = WatchedWorker(timeout)
    worker.watch.on_report(Report(100, step=5, restart_timeout_s=manager_timeout_s))
    if is_left_behind:
        worker.watch.on_report(Report(7, is_left_behind=True))
        assert "left behind" in worker.after(15.0).why
    alerts = [(worker.after(5.0), worker.now) for _ in range(200)]
    restarts = [at for late, at in alerts if late and not (late.is_early or late.no_restart_reason)]
    assert restarts == ([restart_time_s] if restart_time_s else [])


@pytest.mark.parametrize("has_rejoined", [False, True])
def test_a_replica_dropped_while_loading_state_from_a_peer_is_restarted_unless_it_rejoins(has_rejoined):
    """Loading state normally pauses the timeout, but not after the peers have dropped the replica."""
    worker = WatchedWorker(None)
    healing = Report(100, paused=1, is_healing=True, is_state=True, restart_timeout_s=600.0)
    worker.watch.on_report(healing)
    worker.watch.on_report(Report(7, is_left_behind=True))
    if has_rejoined:
        worker.watch.on_report(Report(100, waiting=1, is_state=True, restart_timeout_s=600.0))
    alerts = [worker.watch.on_report(healing) or worker.after(5.0) for _ in range(130)]
    assert any(late and not (late.is_early or late.no_restart_reason) for late in alerts) is not has_rejoined


@pytest.mark.parametrize("line", [b"", b"[]", b'{"pid": 1, "step": 1e999}', b'{"step": 1}'])
def test_parsing_a_malformed_step_report_returns_none(line: bytes) -> None:
    assert parse(line) is None


@pytest.mark.parametrize("is_worker_older", [True, False])
@pytest.mark.slow
def test_step_reports_and_timeout_pauses_work_between_different_worker_and_agent_releases(
    run, tmp_path, is_worker_older
):
    """No hang is reported inside a ``pause_progress()`` block, but the hang after it is detected.

    An older agent is simulated by removing an environment variable that only the current agent sets.
    """
    program = "from procguard.client import *; import time\nreport_step(7)\n"
    program += "with pause_progress(): time.sleep(1.5)\nprint('survived', flush=True); time.sleep(1000)"
    if is_worker_older:
        (tmp_path / "old").mkdir()
        first = f"import sys; sys.path.insert(0, {str(unpack(PREVIOUS, tmp_path / 'old'))!r})\n"
    else:
        first = "import os; del os.environ['PROCGUARD_PROGRESS']\n"
    output, errors = run(first + program, "--progress-timeout=1").communicate()
    assert "survived" in output
    assert "after step 7" in errors


@pytest.mark.slow
def test_a_hang_with_no_restarts_left_exits_with_1_rather_than_143(run: Run) -> None:
    """Exit code 143 would wrongly suggest that the agent itself received SIGTERM."""
    program = "import time; from procguard.client import report_step; report_step(7); time.sleep(1000)"
    running = run(program, "--progress-timeout=0.5")
    _, errors = running.communicate()
    assert running.returncode == 1, "143 would mean that the agent received SIGTERM"
    assert "reason:     hung: no step for" in errors
    assert "made no progress; it is in <module> (train.py:1)" in errors


def test_a_hang_causes_a_restart_and_repeated_failures_at_one_step_end_the_job(
    run: Run, tmp_path: Path
) -> None:
    program = """\
import os, sys, time
from procguard.client import report_step
is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
report_step(7)
time.sleep(1000 if is_first else 0)
sys.exit(4)
"""
    options = (
        "--max-restarts=20",
        "--progress-timeout=0.5",
        "--stalled-restarts=2",
        "--log-dir=logs",
        "-r=3",
    )
    running = run(program, *options)
    _, errors = running.communicate()
    assert running.returncode == 4
    assert "the workers hung: no step for" in errors
    assert "after step 7; rank 0 on" in errors
    assert "(stacks: " in errors
    (stacks,) = tmp_path.glob("logs/*/attempt_0/0/stacks.txt")
    assert "train.py" in stacks.read_text()
    assert not stacks.with_name("stderr.log").read_text(), (
        "a dump by signal can crash a worker that is only slow"
    )
    assert "2 consecutive restarts made no progress; the highest completed step is 7" in errors
    (events,) = tmp_path.glob("logs/*/events.jsonl")
    starts = [
        event for event in map(json.loads, events.read_text().splitlines()) if event["name"].endswith("START")
    ]
    assert len(starts) == 3


@pytest.mark.slow
def test_a_restarted_worker_that_hangs_before_its_first_step_is_detected_and_fails_the_job(run: Run) -> None:
    program = """\
import os, time
from procguard.client import report_step
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    report_step(7)
time.sleep(1000)
"""
    running = run(program, "--progress-timeout=0.5", "--max-restarts=1")
    _, errors = running.communicate()
    assert running.returncode == 1
    assert "FAILED after 1 restart" in errors


@pytest.mark.parametrize(("last_steps", "stalled_restarts"), [([80, 10, 20, 30], 0), ([50, 50, 50, 50], 3)])
def test_with_rollbacks_allowed_a_restart_is_stalled_unless_it_passes_the_previous_attempt(
    last_steps, stalled_restarts
):
    """The job may have loaded an older checkpoint, so it need not exceed its highest step so far."""
    steps = Steps(allow_rollback=True)
    for attempt, step in enumerate(last_steps):
        steps.report(1, step)
        count = steps.end_round(attempt + 1, {1: 0})
    assert count == stalled_restarts


@pytest.mark.parametrize(("waiting_pids", "is_hung"), [([1, 2], False), ([1], True)])
def test_a_replica_without_progress_is_reported_as_hung_unless_all_its_ranks_wait_for_peers(
    waiting_pids, is_hung
):
    now, alerts = 100.0, []
    watch = Detector(8.0, lambda: now)
    for pid in (1, 2):
        watch.on_report(Report(pid, 15, restart_timeout_s=0.0))
    for _ in range(30):
        now += 1.0
        for pid in waiting_pids:
            watch.on_report(parse(b'{"pid":%d,"waiting":1}' % pid))
        alerts.append(watch.check())
    assert any(late and not late.is_early for late in alerts) is is_hung
