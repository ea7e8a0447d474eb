"""The order of the self-test's jobs and faults.

Each mode first trains through the faults, the last of which is a preemption. Plain PyTorch then trains past
the step that any mode has reached. Finally, the modes resume, and time the same steps as plain PyTorch.
The framework is not timed, so it resumes immediately.

A *mode* is one world, two replicas, or a framework with ``--auto-prepare``. The *mismatch* fault makes one
rank call a collective that the others do not call.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from msgspec.structs import replace

from procguard.exit_codes import STOPPED
from procguard.selftest.job import Job, JobFailed, OutOfTime
from procguard.selftest.records import AUTO, PLAIN, REPLICAS, WORLD, Commit, Plan
from procguard.selftest.results import (
    DECLARED_STATE,
    FREEZE,
    KILL,
    KILL_ALL,
    MISMATCH,
    PREEMPTION,
    WARM_RESTART,
    Fault,
    Row,
    is_standby_ready,
    judge_cost,
    judge_declared_state,
    judge_fault,
    judge_other_gpus,
    mismatch_problem,
    warm_restart_problem,
)

STEPS_BETWEEN_FAULTS = 5
STANDBY_WAIT_S = 30
CHECKS = ("eager", "compiled", KILL, FREEZE, KILL_ALL, PREEMPTION)
WORLD_CHECKS = (*CHECKS, DECLARED_STATE, WARM_RESTART, MISMATCH)
AUTO_CHECKS = (KILL, PREEMPTION)
"""One world covers the other faults, and a framework's step time is not comparable with a plain loop's."""
NO_FRAMEWORK = "no supported framework; run pip install '.[transformers]' in ProcGuard's clone"


def run_scenario(jobs: Mapping[str, Job], plan: Plan, show: Callable[[str], None]) -> Iterator[Row]:
    modes = [mode for mode in (WORLD, REPLICAS, AUTO) if mode in jobs]
    if AUTO in modes and not plan.machine.framework:
        modes.remove(AUTO)
        yield Row(AUTO, "start", "skipped", NO_FRAMEWORK)
    trials = {mode: _Trial(mode, jobs[mode], replace(plan, mode=mode).workers, show) for mode in modes}
    _inject_all_faults(trials, plan)
    plan = replace(plan, timed_from=max(job.last_step() for job in jobs.values()) + STEPS_BETWEEN_FAULTS)
    show(f"{PLAIN}: reference weights and step time")
    plain = jobs[PLAIN]
    try:
        with plain.training(plan):
            plain.wait_for_exit(0)
    except JobFailed as error:
        # Only the commit that ends a measurement has a phase, and the eager model is measured first.
        if not any(commit.phase for commit in plain.commits):
            yield Row(PLAIN, "eager", "failed", str(error))
        elif isinstance(error, OutOfTime):
            yield Row(PLAIN, "compiled", "skipped", str(error))
        else:
            yield Row(PLAIN, "compiled", "skipped", f"torch.compile fails without ProcGuard: {error}")
        plan = replace(plan, compile_backend="none")
    for mode, trial in trials.items():
        if mode != AUTO:
            trial.resume_and_measure(plan)
        yield from trial.rows(plain.commits)
        if len(plan.machine.gpus) > 1 and jobs[mode].commits:
            yield judge_other_gpus(mode, jobs[mode].commits, plain.commits)


def _inject_all_faults(trials: Mapping[str, _Trial], plan: Plan) -> None:
    """On CPUs, the framework's job uses the time in which one world waits to be certain of a deadlock.

    A GPU may admit only one process.
    """
    framework = trials.get(AUTO)
    overlapping: list[Future[None]] = []

    def check_begins(check: str) -> None:
        if check == FREEZE and framework and not (plan.machine.gpus or overlapping):
            overlapping.append(thread.submit(framework.run_untimed, plan))

    with ThreadPoolExecutor(1) as thread, ExitStack() as on_error:
        if framework:
            on_error.callback(framework.abandon)
        for mode, trial in trials.items():
            if mode != AUTO:
                trial.inject_faults(plan, check_begins)
        if overlapping:
            overlapping[0].result()
        elif framework:
            framework.run_untimed(plan)
        on_error.pop_all()


class _Trial:
    """One mode's job. Its first error ends it."""

    def __init__(self, mode: str, job: Job, workers: int, show: Callable[[str], None]) -> None:
        self._mode = mode
        self._job = job
        self._workers = workers
        self._show = show
        self._checks = {AUTO: AUTO_CHECKS, WORLD: WORLD_CHECKS}.get(mode, CHECKS)
        self._faults: list[Fault] = []
        self._error: Row | None = None
        self._check = ""
        self._stopped_at = 0.0

    def run_untimed(self, plan: Plan) -> None:
        self.inject_faults(plan, lambda check: None)
        self.resume_and_measure(replace(plan, timed_from=self._job.last_step() + STEPS_BETWEEN_FAULTS))

    def abandon(self) -> None:
        self._job.expire()

    def inject_faults(self, plan: Plan, check_begins: Callable[[str], None]) -> None:
        job = self._job
        self._begin("start")
        with self._training(plan):
            self._await_all_workers(STEPS_BETWEEN_FAULTS)
            injections = {
                KILL: self._kill,
                FREEZE: self._freeze,
                KILL_ALL: self._kill_all,
                MISMATCH: job.request_mismatch,
                WARM_RESTART: self._kill,  # last, so that the standby has had time for its imports
            }
            for name, inject in injections.items():
                if name in self._checks:
                    check_begins(name)
                    self._recover_from(name, inject, plan)
            self._begin(PREEMPTION)
            self._faults.append(Fault(PREEMPTION, len(job.commits)))
            job.launcher.terminate()
            job.wait_for_exit(STOPPED)
            self._stopped_at = time.monotonic()

    def _recover_from(self, name: str, inject: Callable[[], None], plan: Plan) -> None:
        job = self._job
        self._begin(name)
        if name == WARM_RESTART:
            deadline = time.monotonic() + STANDBY_WAIT_S
            job.wait(lambda: is_standby_ready(job.events()) or time.monotonic() > deadline)
        fault = Fault(name, len(job.commits))
        self._faults.append(fault)
        earlier_events = len(job.events())
        inject()
        self._await_all_workers(job.last_step() + STEPS_BETWEEN_FAULTS)
        self._await_all_workers(job.last_step() + 2)  # a wrong optimizer state affects later steps
        fault.end = len(job.commits)
        events = job.events()[earlier_events:]
        if name == WARM_RESTART:
            fault.problem = warm_restart_problem(events)
        elif name == MISMATCH and plan.machine.shows_deadlocks:
            fault.problem = mismatch_problem(events, self._workers - 1)

    def resume_and_measure(self, plan: Plan) -> None:
        if self._error:
            return
        assert plan.timed_from is not None
        job = self._job
        preemption = self._faults[-1]
        self._show(f"{self._mode}: resume")
        preemption.idle_s = time.monotonic() - self._stopped_at
        with self._training(plan):
            self._await_all_workers(plan.timed_from)
            preemption.end = len(job.commits)
            if self._mode == AUTO:  # its step time is not comparable
                return
            for phase in ("eager",) if plan.compile_backend == "none" else ("eager", "compiled"):
                self._begin(phase)
                job.wait(lambda: any(commit.phase == self._check for commit in job.commits))
            job.wait_for_exit(0)

    def rows(self, reference: list[Commit]) -> list[Row]:
        mode = self._mode
        commits = self._job.commits
        rows = [Row(mode, check, "skipped", "not measured") for check in self._checks]
        if mode != AUTO:
            rows += [judge_cost(mode, phase, commits, reference) for phase in ("eager", "compiled")]
        rows += [judge_fault(mode, fault, commits, reference) for fault in self._faults if fault.end]
        recovered = max((fault.end or 0 for fault in self._faults), default=0)
        if mode == WORLD and recovered:
            rows.append(judge_declared_state(mode, commits[:recovered], reference))
        rows += [self._error] if self._error else []
        return list({row.check: row for row in rows}.values())  # the last row of each check

    @contextmanager
    def _training(self, plan: Plan) -> Iterator[None]:
        try:
            with self._job.training(replace(plan, mode=self._mode)):
                yield
        except (JobFailed, ProcessLookupError) as error:
            self._error = Row(self._mode, self._check, "failed", str(error))

    def _begin(self, check: str) -> None:
        self._check = check
        self._show(f"{self._mode}: {check}")

    def _await_all_workers(self, step: int) -> None:
        job = self._job
        job.wait(
            lambda: (
                sum(commit.has_all_workers and commit.step >= step for commit in job.latest())
                == self._workers
            )
        )

    def _kill(self) -> None:
        os.kill(self._job.latest()[-1].pid, signal.SIGKILL)

    def _kill_all(self) -> None:
        for commit in self._job.latest():
            os.kill(commit.pid, signal.SIGKILL)

    def _freeze(self) -> None:
        pid = self._job.latest()[0].pid
        os.kill(pid, signal.SIGSTOP)
        if self._mode == REPLICAS:  # in one world, the launcher replaces the worker
            self._job.wait(lambda: not self._job.latest()[-1].has_all_workers)
            os.kill(pid, signal.SIGCONT)
