"""The cost of a step and of a snapshot with thousands of parameters, as in a mixture of experts.

The step is that of ``benchmarks.step_cost`` in one process, and its mean includes the snapshots. The blocked
time is that of ``benchmarks.checkpoint``. The two sizes alternate, each in a new process.
"""

from __future__ import annotations

from statistics import fmean

import click

from benchmarks.checkpoint import TINY, measure_saves
from benchmarks.managers import PROCGUARD
from benchmarks.report import Case, Report, Target, median, new_report
from benchmarks.step_cost import PLAIN, step_times_ms

FEW, MANY = 500, 5000
STEP_RATIO_MAX, BLOCKED_RATIO_MAX = 1.2, 12
SAVES_PER_ROUND = 10


def add_steps(report: Report, turns: int) -> None:
    times_ms = step_times_ms([PLAIN, PROCGUARD], MANY, 1, turns)
    for kind, each in times_ms.items():
        report.cases.append(Case.of(f"{kind}: mean step", 1, [fmean(each)], f"median {median(each):.1f}"))
    ratio = fmean(times_ms[PROCGUARD]) / fmean(times_ms[PLAIN])
    name = f"mean step time relative to {PLAIN} with {MANY:,} tensors"
    report.targets.append(Target.at_most(name, STEP_RATIO_MAX, ratio))


def add_snapshots(report: Report, rounds: int) -> None:
    blocked_ms: dict[int, list[float]] = {FEW: [], MANY: []}
    for _ in range(rounds):
        for tensors, samples in blocked_ms.items():
            samples.extend(measure_saves(TINY, tensors, SAVES_PER_ROUND)["ms"]["blocked"])
    report.cases += [Case.of(f"{tensors} tensors: blocked", 1, each) for tensors, each in blocked_ms.items()]
    ratio = median(blocked_ms[MANY]) / median(blocked_ms[FEW])
    name = f"a snapshot's blocked time with {MANY:,} tensors relative to {FEW}"
    report.targets.append(Target.at_most(name, BLOCKED_RATIO_MAX, ratio))


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--turns", type=click.IntRange(0), default=8, help="Turns of steps per library; 0 skips.")
@click.option("--rounds", type=click.IntRange(0), default=3, help="Processes per size; 0 skips.")
def main(*, as_json: bool, turns: int, rounds: int) -> None:
    """Compare a step with plain PyTorch's, and a snapshot with one of a tenth of the parameters."""
    report = new_report("many_tensors")
    if turns:
        add_steps(report, turns)
    if rounds:
        add_snapshots(report, rounds)
    report.show(as_json)


if __name__ == "__main__":
    main()
