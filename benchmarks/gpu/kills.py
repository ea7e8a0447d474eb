"""The main parts. Each peer's job trains, is killed once, and resumes."""

from __future__ import annotations

import time
from collections.abc import Sequence

from benchmarks.gpu import host_memory, timeline
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.comparison import START_RATIO_MAX, compare, figure, job_rows
from benchmarks.gpu.job import Job
from benchmarks.gpu.launchers import JobFailed
from benchmarks.gpu.measurement import WARM_UP_STEPS, Measurement, measure, step_count_problem
from benchmarks.gpu.plan import DLROVER, HOLD, PROCGUARD, TORCHRUN, Plan
from benchmarks.gpu.scripts.floors import FROM_HOST
from benchmarks.report import Target

SNAPSHOT_BUDGETS = {"loop": 0.03, "trainer": 0.015}
"""The share of the training time that ProcGuard's snapshots may take by default."""
FINAL_STEPS = 4
STANDBY_LIMITS_S = {"cuda": 30.0, "cpu": 3.0}
"""On busy CPUs, the standby takes minutes, and the tiny form runs just as well without it."""


def measure_kills(script: str, is_compiled: bool, bench: Bench, part: str, peers: Sequence[str]) -> None:
    bench.require_model()
    jobs: dict[str, Measurement] = {}
    for peer in peers:
        scope = f"{part}, {peer}"
        plan = _plan(bench, script, peer)._replace(is_compiled=is_compiled)
        shared_before_mib = host_memory.shared_mib()
        with bench.reporting_failure(scope), bench.running(scope, script, plan) as job:
            host_mib = _kill(job, plan) - shared_before_mib
            job.await_event(timeline.STEP, plan.steps)
            if problem := step_count_problem(plan, job.events()):
                raise JobFailed(problem)
            jobs[peer] = measure(plan, job.events(), host_mib)
            bench.results.add(scope, job_rows(jobs[peer]))
            if peer == PROCGUARD:
                _finish(bench, scope, job, plan)
    bench.results.add(part, compare(jobs, SNAPSHOT_BUDGETS[script], bench.floors_s.get(FROM_HOST)))
    # In a compiled part, only the first job starts with an empty cache.
    if PROCGUARD in jobs and TORCHRUN in jobs and not is_compiled:
        ratio = jobs[PROCGUARD].start_s / jobs[TORCHRUN].start_s
        bench.results.add(part, [Target.at_most("start relative to torchrun", START_RATIO_MAX, ratio)])


def _plan(bench: Bench, script: str, peer: str) -> Plan:
    """Give each job only the steps that its figures need."""
    if peer == PROCGUARD:
        last = WARM_UP_STEPS + bench.measured_steps
        save_after: tuple[int, ...] = ()
    elif peer == DLROVER and script == "loop":
        last = WARM_UP_STEPS + 6
        save_after = last - 3, last - 2, last - 1
    else:
        # The step time of torchrun is the baseline of the cost per step.
        last = WARM_UP_STEPS + (bench.measured_steps // 2 if peer == TORCHRUN else 3) + 1
        save_after = (last - 1,)
    return bench.plan()._replace(
        peer=peer, steps=last + FINAL_STEPS, hold_after=last, kills_itself=True, save_after=save_after
    )


def _kill(job: Job, plan: Plan) -> float:
    """Let the worker kill itself. Return the job's private memory plus the machine's shared one, in MiB."""
    job.await_event(HOLD)
    if plan.peer == PROCGUARD:
        # A real job has been running for much longer than its standby needs to import.
        give_up_at = time.monotonic() + STANDBY_LIMITS_S[plan.workload.device]
        job.wait(lambda _: _has_standby(job) or time.monotonic() > give_up_at, "the standby was ready")
    host_mib = host_memory.private_mib(job.processes()) + host_memory.shared_mib()
    job.release()
    return host_mib


def _has_standby(job: Job) -> bool:
    states = [name for name in job.launcher_events() if name in ("standby importing", "standby ready")]
    return states[-1:] == ["standby ready"]


def _finish(bench: Bench, scope: str, job: Job, plan: Plan) -> None:
    """Wait for ProcGuard's final checkpoint and exit. A peer's job has nothing left to show."""
    began_at = time.monotonic()
    warm_restarts = job.launcher_events().count("warm start")
    bench.results.add(scope, [figure("warm restarts", warm_restarts, "")])
    job.await_success()
    if problem := step_count_problem(plan, job.events()):
        raise JobFailed(problem)
    bench.results.add(scope, [figure("end", time.monotonic() - began_at, note=f"at step {plan.steps}")])
