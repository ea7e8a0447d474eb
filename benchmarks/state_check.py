"""The time to checksum a 1 GiB state, as ``check_state_every`` does.

It alternates with a baseline that reads the state once by summing its words.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import click
import numpy as np

from benchmarks.report import Case, Target, median, new_report
from procguard.client.step.state_check import StateCheck

ARRAYS = 256
EVERY = 100
"""The committed steps between checks, as in the documentation."""
TIME_RATIO_MAX = 3.0


def took_ms(act: Callable[[], object]) -> float:
    start = time.perf_counter()
    act()
    return (time.perf_counter() - start) * 1000


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--mib", default=1024, show_default=True, help="Size of the state in MiB.")
@click.option("--checks", default=20, show_default=True, help="Number of checksums to time.")
def main(*, as_json: bool, mib: int, checks: int) -> None:
    """Measure the cost of comparing the replicas' states."""
    report = new_report("state_check")
    words = (mib << 20) // 8 // ARRAYS
    state = {str(n): np.full(words, n, "u8") for n in range(ARRAYS)}
    check = StateCheck(EVERY)
    floor, times = [], []
    for _ in range(checks):
        floor.append(took_ms(lambda: [array.sum() for array in state.values()]))
        times.append(took_ms(lambda: check.checksum_if_due(EVERY, lambda: state)))
    report.cases.append(Case.of("floor: add it up", 1, floor, f"{mib} MiB"))
    per_step = f"{median(times) / EVERY:.2f} ms per step if checked every {EVERY} steps"
    report.cases.append(Case.of("state check", 1, times, f"{mib} MiB; {per_step}"))
    ratio = median(times) / median(floor)
    report.targets.append(
        Target.at_most("median checksum time relative to reading the state once", TIME_RATIO_MAX, ratio)
    )
    report.show(as_json)


if __name__ == "__main__":
    main()
