"""Compares the lost time in a job's report with that in the workers' commit times. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, pairwise
from statistics import mean, median

from stress.nemesis.record import Event

TOLERANCE = 0.1


def measure(commits: Sequence[Event]) -> float:
    """Return the time from the first commit to the last, minus the usual time of the steps in between."""
    # Each step counts once, because the step time depends on the number of replicas.
    steps = [list(group) for _, group in groupby(commits, key=lambda commit: commit.step)]
    # A step in which a replica heals or drops out is not a usual one, however short its delay.
    gaps = [
        b[0].time - a[0].time
        for a, b in pairwise(steps)
        if b[0].step == a[0].step + 1 and {each.replica for each in a} == {each.replica for each in b}
    ]
    if not gaps:
        return 0.0
    limit_s = 2 * median(gaps)
    step_s = mean(gap for gap in gaps if gap <= limit_s)
    first, last = steps[0][0], steps[-1][0]
    return last.time - first.time - (last.step - first.step) * step_s


def violations(reported_s: float | None, measured_s: float) -> list[str]:
    """``reported_s`` is None if there is no report."""
    if reported_s is None:
        return ["the checkpoint directory has no report"]
    if abs(reported_s - measured_s) > TOLERANCE * measured_s:
        return [f"the report's lost time differs by more than {TOLERANCE:.0%} from that of the commits"]
    return []
