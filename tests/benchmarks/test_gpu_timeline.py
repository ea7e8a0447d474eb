"""Recording a job's events, and splitting a recovery into its phases."""

from __future__ import annotations

import json
import os

import pytest

from benchmarks.gpu import timeline, watch
from benchmarks.gpu.timeline import DETECTED, EXITED, FAULT, KILL, LOADED, SETUP, START, STEP, Event


def attempt(pid: int, at: float, steps: range, rank: str = "0") -> list[Event]:
    """Return a worker that sets up for 4 s, loads for 2 s, compiles for 3 s, and takes 1 s per step."""
    return [
        Event(at, START, rank, pid),
        Event(at + 4, SETUP, rank, pid),
        Event(at + 6, LOADED, rank, pid),
        *(Event(at + 10 + index, STEP, rank, pid, step) for index, step in enumerate(steps)),
    ]


def failed_after_step_5(fault: str) -> list[Event]:
    return [*attempt(pid=1, at=0, steps=range(1, 6)), Event(14.01, FAULT, "0", pid=1, detail=fault)]


def test_the_phases_of_a_kill_add_up_to_the_delay_of_the_next_step() -> None:
    outside = [Event(15, EXITED, "0", pid=1), Event(15.5, DETECTED)]
    events = [*failed_after_step_5(KILL), *outside, *attempt(pid=2, at=18, steps=range(4, 9))]
    (recovery,) = timeline.recoveries(events)
    assert list(recovery.phases.values()) == pytest.approx([0.5, 0.99, 2.5, 4, 2, 3, 2])
    assert recovery.repeated_steps == 2
    assert recovery.lost_s == pytest.approx(30 - 15, abs=0.02)


def test_a_hang_counts_as_detection_and_a_slow_survivor_as_exit() -> None:
    outside = [Event(24.01, DETECTED), Event(25, EXITED, "0", pid=1), Event(54.01, EXITED, "1", pid=7)]
    events = [*failed_after_step_5("hang"), *outside, *attempt(pid=2, at=55, steps=range(6, 9))]
    (recovery,) = timeline.recoveries(events)
    assert (recovery.detection_s, recovery.exit_s) == pytest.approx((10, 30))
    assert recovery.repeated_steps == 0


def test_the_slowest_rank_ends_each_phase() -> None:
    slow_rank = [Event(21, START, "1", pid=3), Event(25.5, SETUP, "1", pid=3), Event(26, LOADED, "1", pid=3)]
    events = [*failed_after_step_5(KILL), *attempt(pid=2, at=20, steps=range(6, 9)), *slow_rank]
    (recovery,) = timeline.recoveries(events)
    assert (recovery.checks_s, recovery.setup_s, recovery.loading_s) == pytest.approx((6.99, 4.5, 0.5))


def test_a_failed_restart_counts_as_checks() -> None:
    failed = [Event(15, START, "0", pid=2), Event(17, EXITED, "0", pid=2)]
    events = [*failed_after_step_5(KILL), *failed, *attempt(pid=3, at=20, steps=range(6, 9))]
    (recovery,) = timeline.recoveries(events)
    assert (recovery.attempts, recovery.exit_s, recovery.checks_s) == pytest.approx((2, 0, 5.99))


def test_a_job_that_has_not_reached_a_new_step_has_not_recovered() -> None:
    assert timeline.recoveries([*failed_after_step_5(KILL), *attempt(pid=2, at=20, steps=range(4, 6))]) == []


def test_reading_merges_the_ranks_and_skips_an_incomplete_line(tmp_path) -> None:
    timeline.record(tmp_path, START, rank="1")
    timeline.record(tmp_path, STEP, 3, rank="0")
    with (tmp_path / "timeline-0.jsonl").open("a") as file:
        file.write('{"at": 1')
    found = [(event.kind, event.rank, event.pid, event.step) for event in timeline.read(tmp_path)]
    assert found == [(START, "1", os.getpid(), 0), (STEP, "0", os.getpid(), 3)]


def test_a_stop_in_the_launchers_log_is_detected_when_it_began(tmp_path) -> None:
    entry = {
        "name": "torchelastic.worker.status.STOPPED",
        "timestamp": 9000,
        "metadata": {"duration_ms": 2000},
    }
    final_state = entry | {"metadata": {}}
    (tmp_path / "events.jsonl").write_text(f"{json.dumps(entry)}\n{json.dumps(final_state)}\n")
    assert watch.detections(tmp_path) == [Event(7, DETECTED)]
