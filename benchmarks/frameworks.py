"""Step time of the Lightning and Transformers Trainers with ProcGuard, compared with their own DDP.

Two ranks run over Gloo, each with one thread and one core. The two jobs take turns of a few steps, so
background load affects them equally. The target is the ratio of their mean step times.

For the large model, a sample is the mean of one turn. A step of the small model takes either 2.5 ms or 5 ms,
depending on how the OS schedules the rank's threads. A median would jump between the two, so each sample
averages several turns that are far apart.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from statistics import fmean

import click

from benchmarks.ddp import Pair
from benchmarks.fleet import HelperProcesses, lighthouse
from benchmarks.report import Case, Report, Target, median, new_report

FRAMEWORKS = ("lightning", "transformers")
SIZES_MIB = (24.0, 0.25)
LARGE_MIB = 4.0
WARM_UP_STEPS = 10
STEPS_PER_TURN, SMALL_STEPS_PER_TURN = 10, 200
"""About half a second each, because a turn starts with the other job's data in the CPU caches."""
TURNS_PER_SMALL_SAMPLE = 4
TIME_RATIO_MAX = 1.05


def free_address() -> str:
    """Return a free local address for rank 0's store."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def measure(report: Report, framework: str, mib: float, turns: int) -> None:
    """Measure both jobs with one gradient size."""
    with ExitStack() as stack:
        addresses = {"ddp": free_address(), "procguard": stack.enter_context(lighthouse("--min-replicas=2"))}
        helpers = stack.enter_context(HelperProcesses())
        pairs = [
            Pair(helpers, kind, "benchmarks.framework_rank", framework, kind, address, str(mib))
            for kind, address in addresses.items()
        ]
        for pair in pairs:
            pair.train(WARM_UP_STEPS)
        is_large = mib >= LARGE_MIB
        steps, turns = (STEPS_PER_TURN, turns) if is_large else (SMALL_STEPS_PER_TURN, 2 * turns)
        measured = [[pair.train(steps) for pair in pairs] for _ in range(turns)]
    name = f"{framework}, {mib:g} MiB"
    step_ms = {}
    for pair, pair_turns in zip(pairs, zip(*measured, strict=True), strict=True):
        turn_means = [fmean(turn["times_ms"]) for turn in pair_turns]
        samples = max(1, len(turn_means) // (1 if is_large else TURNS_PER_SMALL_SAMPLE))
        step_ms[pair.kind] = [fmean(turn_means[start::samples]) for start in range(samples)]
        cpu = f"{median([turn['cpu_ms'] for turn in pair_turns]):.3g} ms of CPU per step"
        report.cases.append(Case.of(f"{name}, {pair.kind}", 2, step_ms[pair.kind], cpu))
    ratio = fmean(step_ms["procguard"]) / fmean(step_ms["ddp"])
    report.targets.append(
        Target.at_most(
            f"mean {framework.title()} step time relative to DDP with {mib:g} MiB of gradients",
            TIME_RATIO_MAX,
            ratio,
        )
    )


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--mib", "sizes_mib", type=float, multiple=True, default=SIZES_MIB, show_default=True)
@click.option("--turns", default=20, show_default=True, help="Half-second turns per job.")
@click.option(
    "--framework", "names", type=click.Choice(FRAMEWORKS), multiple=True, help="Default: all installed."
)
def main(*, as_json: bool, sizes_mib: Sequence[float], turns: int, names: Sequence[str]) -> None:
    """Compare the step time of a framework's Trainer under ProcGuard and under its own DDP."""
    report = new_report("frameworks")
    for framework in names or [name for name in FRAMEWORKS if find_spec(name)]:
        for mib in sizes_mib:
            measure(report, framework, mib, turns)
    report.show(as_json)


if __name__ == "__main__":
    main()
