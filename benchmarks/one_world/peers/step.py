"""What each tool adds to a step of the DDP loop, measured in turns as in ``one_world.step``."""

from __future__ import annotations

from contextlib import ExitStack
from statistics import fmean

from benchmarks.one_world.peers.jobs import IN_PROCESS, NO_SAVES, TOOLS, changed_lines, require_peers, running
from benchmarks.one_world.step import RATIO_MAX, TURN_STEPS, pause_at, ratio_of_means, turn_ms
from benchmarks.one_world.trainer_job import ONE_WORLD, RANKS
from benchmarks.report import Case, Target

ROUNDS = 40


def measure(*, quick: bool) -> list[Case | Target]:
    require_peers()
    jobs = {}
    with ExitStack() as stack:
        # NVRx's wrapper takes the wait for a turn for a fault, and restarts the loop.
        for mode in (mode for mode in TOOLS if mode != IN_PROCESS):
            job = jobs[mode] = stack.enter_context(running(mode, "loop"))
            if mode == ONE_WORLD:
                job.hold_for_standbys()
            pause_at(job, job.step + TURN_STEPS)
        rounds = [{mode: turn_ms(job) for mode, job in jobs.items()} for _ in range(2 if quick else ROUNDS)]
    rows = [Case.of("mean step", RANKS, [fmean(turns[NO_SAVES] for turns in rounds)])]
    rows += [Case.of(f"lines, {mode}", RANKS, [changed_lines(mode)], unit="") for mode in TOOLS]
    for mode in (mode for mode in jobs if mode != NO_SAVES):
        ratio, margin = ratio_of_means(rounds, mode, NO_SAVES)
        rows += [
            Case.of(f"step cost, {mode}", RANKS, [round(100 * (ratio - 1), 1)], unit="%"),
            Case.of(f"margin, {mode}", RANKS, [round(100 * margin, 1)], unit="%"),
        ]
    ratio, _ = ratio_of_means(rounds, ONE_WORLD, NO_SAVES)
    return [*rows, Target.at_most("mean step time relative to torchrun without saves", RATIO_MAX, ratio)]
