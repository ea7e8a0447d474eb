"""The GPU benchmark's figures and comparisons, and its tiny form."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import click
import pytest

from benchmarks.gpu.__main__ import parse_part
from benchmarks.gpu.comparison import compare
from benchmarks.gpu.measurement import Measurement, measure, step_count_problem
from benchmarks.gpu.plan import DLROVER, FULL, LAUNCHED, PEERS, PROCGUARD, SNAPSHOT, TINY, TORCHRUN, Plan
from benchmarks.gpu.timeline import FAULT, KILL, LOADED, SETUP, START, STEP, Event
from benchmarks.report import Case

PLAN = Plan(TINY, "model", steps=14, hold_after=10, kills_itself=True)


def attempt(pid: int, at: float, steps: range, step_s: float, delays_s: dict[int, float]) -> list[Event]:
    """Return a worker that sets up for 4 s and loads for 2 s. ``delays_s`` lengthens some steps."""
    events = [Event(at, START, "0", pid), Event(at + 4, SETUP, "0", pid)]
    at += 6
    events.append(Event(at, LOADED, "0", pid, steps[0] - 1))
    for step in steps:
        at += step_s + delays_s.get(step, 0)
        events.append(Event(at, STEP, "0", pid, step))
    return events


def killed_job(
    step_s: float = 1,
    resumed_step: int = 9,
    first_delays_s: dict[int, float] | None = None,
    resumed_delays_s: dict[int, float] | None = None,
) -> list[Event]:
    """Return a job whose worker is killed after step 10, and restarts 1 s later."""
    first = attempt(1, 1, range(1, 11), step_s, first_delays_s or {})
    fault = Event(first[-1].at + 0.001, FAULT, "0", pid=1, detail=KILL)
    resumed = attempt(2, fault.at + 1, range(resumed_step + 1, 15), step_s, resumed_delays_s or {})
    return [Event(0, LAUNCHED), *first, fault, *resumed]


def procguard_job(step_s: float = 1, resumed_delays_s: dict[int, float] | None = None) -> Measurement:
    """Return a job that has a new snapshot after each odd step."""
    events = killed_job(step_s, resumed_delays_s=resumed_delays_s)
    steps = [event for event in events if event.kind == STEP and event.pid == 1]
    events += [Event(step.at + 0.0001, SNAPSHOT, "0", 1, step.step - 1 + step.step % 2) for step in steps]
    return measure(PLAN, sorted(events), host_mib=300)


def peer_job(save_s: float) -> Measurement:
    return measure(PLAN._replace(save_after=(9,)), killed_job(first_delays_s={10: save_s}), host_mib=100)


def compared(jobs: dict[str, Measurement]) -> dict[str, float | None]:
    rows = compare(jobs, budget=0.03, pinned_load_s=0.5)
    return {row.name: row.min if isinstance(row, Case) else row.measured for row in rows}


def test_the_full_model_has_the_size_of_tinyllama() -> None:
    assert FULL.parameters == 1_100_048_384


def test_a_plan_survives_the_command_line() -> None:
    plan = PLAN._replace(save_after=(3, 4))
    assert Plan.decode(plan.encode()) == plan


def test_a_peers_step_excludes_its_saves_and_its_save_excludes_the_first_allocation() -> None:
    events = killed_job(first_delays_s={2: 3, 8: 20, 9: 2, 10: 2})
    job = measure(PLAN._replace(save_after=(7, 8, 9)), events, host_mib=0)
    assert (job.start_s, job.warm_up_s, job.step_s, job.save_s) == pytest.approx((8, 3, 1, 2))


def test_a_restart_includes_slow_steps_after_the_resume_but_no_repeated_steps() -> None:
    job = procguard_job(resumed_delays_s={11: 5})
    assert (job.slow_steps_s, job.restart_s) == pytest.approx((5, 1 + 4 + 2 + 5))


def test_procguards_repeated_steps_are_the_mean_lag_of_its_snapshots() -> None:
    rows = compared({PROCGUARD: procguard_job()})
    assert rows["procguard: mean repeated steps"] == 0.5
    assert rows["snapshots per step"] == 0.4
    assert rows["loading relative to a pinned copy"] == 4


@pytest.mark.parametrize(
    ("step_s", "interval"),
    [pytest.param(1.0, 97, id="within its budget"), pytest.param(1.2, 15, id="at a higher measured cost")],
)
def test_a_peer_saves_as_often_as_procguards_cost_per_step_allows(step_s: float, interval: int) -> None:
    rows = compared({PROCGUARD: procguard_job(step_s), TORCHRUN: peer_job(save_s=2.9)})
    assert rows["torchrun: save interval"] == interval
    assert rows["torchrun: mean time lost"] == pytest.approx(7 + (interval - 1) / 2)
    assert rows["procguard: added host memory"] == 200


def test_a_first_step_that_is_slower_than_torchruns_counts_as_procguards_part() -> None:
    rows = compared({PROCGUARD: procguard_job(resumed_delays_s={10: 3}), TORCHRUN: peer_job(save_s=1)})
    assert rows["ProcGuard's part of the restart, s"] == pytest.approx(1 + 2 + 3)


def test_a_peer_has_figures_without_the_other_jobs() -> None:
    assert compared({DLROVER: peer_job(save_s=0.01)})["dlrover: mean time lost"] == pytest.approx(7)


@pytest.mark.parametrize(
    ("events", "is_wrong"),
    [
        pytest.param(killed_job(), False, id="one repeated step"),
        pytest.param(killed_job(resumed_step=11), True, id="a skipped step"),
        pytest.param(killed_job(resumed_step=0), True, id="no resume"),
        pytest.param(killed_job()[:-1], True, id="an early end"),
    ],
)
def test_the_attempts_must_cover_exactly_the_planned_steps(events: list[Event], is_wrong: bool) -> None:
    assert bool(step_count_problem(PLAN, events)) == is_wrong


def test_a_part_may_name_its_peers() -> None:
    assert parse_part("loop") == ("loop", PEERS)
    assert parse_part("trainer:torchrun,procguard") == ("trainer", [TORCHRUN, PROCGUARD])
    for invalid in ("other", "loop:other", "floors:torchrun"):
        with pytest.raises(click.BadParameter):
            parse_part(invalid)


@pytest.mark.integration
def test_the_tiny_loop_recovers_from_its_kill_after_a_missing_peer_was_reported(tmp_path) -> None:
    pytest.importorskip("transformers")
    options = "--tiny", "--part=loop:dlrover,procguard", f"--dlrover={tmp_path}", f"--output={tmp_path}"
    command = [sys.executable, "-m", "benchmarks.gpu", *options]
    run = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    cases = {case["name"]: case for case in json.loads((tmp_path / "report.json").read_text())["cases"]}
    assert [name for name in cases if name.endswith("failed")] == ["loop, dlrover, failed"], run.stderr
    assert run.returncode == 1
    assert cases["loop, procguard, restart"]["min"] > 0
    assert "loop, procguard, end" in cases
