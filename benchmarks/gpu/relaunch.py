"""The part that preempts the Trainer's launcher, and then runs the same command again."""

from __future__ import annotations

from collections.abc import Sequence

from benchmarks.gpu import timeline
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.comparison import START_RATIO_MAX, figure
from benchmarks.gpu.launchers import JobFailed
from benchmarks.gpu.measurement import start_s
from benchmarks.gpu.plan import HOLD, PROCGUARD, TORCHRUN
from benchmarks.report import Target

PREEMPTED_AFTER, STEPS = 3, 20


def measure_relaunches(bench: Bench, part: str, peers: Sequence[str]) -> None:
    bench.require_model()
    relaunches_s = {}
    for peer in peers:
        scope = f"{part}, {peer}"
        with bench.reporting_failure(scope):
            relaunches_s[peer] = _relaunch_s(bench, scope, peer)
            bench.results.add(scope, [figure("relaunch", relaunches_s[peer])])
    if PROCGUARD in relaunches_s and TORCHRUN in relaunches_s:
        ratio = relaunches_s[PROCGUARD] / relaunches_s[TORCHRUN]
        bench.results.add(part, [Target.at_most("relaunch relative to torchrun", START_RATIO_MAX, ratio)])


def _relaunch_s(bench: Bench, scope: str, peer: str) -> float:
    save_after = () if peer == PROCGUARD else (PREEMPTED_AFTER,)
    plan = bench.plan()._replace(peer=peer, steps=STEPS, hold_after=PREEMPTED_AFTER, save_after=save_after)
    with bench.running(scope, "trainer", plan) as job:
        job.await_event(HOLD)
        job.launcher.terminate()
        job.release()
        job.await_exit()
        old_events = len(job.events())
        job.launch()
        job.wait(lambda events: any(event.kind == timeline.STEP for event in events[old_events:]), "a step")
        events = job.events()
    resumed_step = [event.step for event in events if event.kind == timeline.LOADED][-1]
    if resumed_step < PREEMPTED_AFTER:
        raise JobFailed(f"it resumed from step {resumed_step} instead of step {PREEMPTED_AFTER} or later")
    return start_s(events)
