"""Step time and memory of HSDP with two replicas of two ranks, compared with torch's own HSDP.

Both jobs run over Gloo and take turns, so background load affects them equally.
"""

from __future__ import annotations

import json
import tempfile
from typing import Any

import click

from benchmarks.fleet import HelperProcess, HelperProcesses, lighthouse
from benchmarks.hsdp_rank import RANKS, REPLICAS
from benchmarks.report import Case, Target, median, new_report

KINDS = ("torch", "procguard")
PROCESSES = REPLICAS * RANKS
STEPS_PER_TURN = 5
TIME_RATIO, MEMORY_RATIO, GROWTH_RATIO, LOSS_DIFFERENCE = 1.05, 1.1, 1.02, 10.0


def turn(ranks: list[HelperProcess]) -> dict[str, Any]:
    """Train one turn. Return rank 0's times and loss, and the highest memory use of any rank."""
    for rank in ranks:
        rank.send(json.dumps({"steps": STEPS_PER_TURN}))
    results = [rank.receive() for rank in ranks]
    return results[0] | {key: max(each[key] for each in results) for key in ("heap_mib", "peak_mib")}


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--width", default=512, show_default=True, help="Model width; 512 gives 48 MiB of weights.")
@click.option("--turns", type=click.IntRange(1), default=16, show_default=True, help="Timed turns per job.")
@click.option("--steps", default=500, show_default=True, help="Steps over which memory must stay flat.")
def main(*, as_json: bool, width: int, turns: int, steps: int) -> None:
    """Compare prepare() over FSDP2 with torch's own HSDP."""
    report = new_report("hsdp")
    results: dict[str, list[dict[str, Any]]] = {kind: [] for kind in KINDS}
    with tempfile.TemporaryDirectory() as directory, lighthouse() as address, HelperProcesses() as helpers:
        shared = directory, address, str(width)
        jobs = {
            kind: [helpers.start("benchmarks.hsdp_rank", kind, *shared, str(i)) for i in range(PROCESSES)]
            for kind in KINDS
        }
        for _ in range(1 + turns):  # the first turn is a warmup
            for kind in KINDS:
                results[kind].append(turn(jobs[kind]))
        further = [turn(jobs["procguard"]) for _ in range(steps // STEPS_PER_TURN - turns - 1)]
    times = {kind: [ms for each in results[kind][1:] for ms in each["times_ms"]] for kind in KINDS}
    for kind in KINDS:
        peak = [results[kind][-1]["peak_mib"]]
        report.cases.append(Case.of(f"step, {kind}", PROCESSES, times[kind]))
        report.cases.append(Case.of(f"peak memory, {kind}", PROCESSES, peak, unit="MiB RSS"))
    theirs, ours = (results[kind][-1] for kind in KINDS)
    heap = [each["heap_mib"] for each in results["procguard"] + further]
    quarter, trained = max(1, len(heap) // 4), len(heap) * STEPS_PER_TURN
    growth = median(heap[-quarter:]) / median(heap[quarter : 2 * quarter])
    report.cases.append(Case.of("live heap, procguard", PROCESSES, heap[-quarter:], unit="MiB"))
    report.targets += [
        Target.at_most(
            "median step time relative to PyTorch's HSDP",
            TIME_RATIO,
            median(times["procguard"]) / median(times["torch"]),
        ),
        Target.at_most(
            "peak memory relative to PyTorch's HSDP", MEMORY_RATIO, ours["peak_mib"] / theirs["peak_mib"]
        ),
        Target.at_most(
            f"live heap in the last quarter of {trained} steps relative to the second quarter",
            GROWTH_RATIO,
            growth,
        ),
        Target.at_most(
            "the loss difference from PyTorch's HSDP in parts per million",
            LOSS_DIFFERENCE,
            abs(ours["loss"] / theirs["loss"] - 1) * 1e6,
        ),
    ]
    report.show(as_json)


if __name__ == "__main__":
    main()
