"""Seeded fault schedules, and the goodput of a job under them. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from random import Random
from statistics import median
from typing import NamedTuple

from benchmarks.loops.analysis import Journals
from benchmarks.loops.journal import Event

KILL, STOP, WEDGE, LIGHTHOUSE = KINDS = ("kill", "stop", "wedge", "lighthouse killed")
"""SIGKILL, SIGSTOP, a hang in the training loop, and SIGKILL of the lighthouse."""


class Failure(NamedTuple):
    """One fault. ``group`` is the replica that it hits, and is ignored for a lighthouse fault."""

    kind: str
    group: int


def failures(seed: int, count: int, groups: int, kinds: Sequence[str] = KINDS) -> list[Failure]:
    """Return a schedule that uses each kind equally often and never picks a replica twice in a row.

    A lighthouse failure comes last in each cycle, because torchft's replicas may not regroup after it.
    """
    random, group = Random(seed), -1
    chosen: list[Failure] = []
    while len(chosen) < count:
        for kind in sorted(random.sample(kinds, len(kinds)), key=lambda kind: kind == LIGHTHOUSE):
            group = random.choice([other for other in range(groups) if other != group])
            chosen.append(Failure(kind, group))
    return chosen[:count]


def in_order(journals: Journals) -> list[Event]:
    """Return the step events of all replicas, oldest first, each with its ``group``."""
    steps = [
        {**event, "group": group}
        for (group, _), events in journals.items()
        for event in events
        if event["event"] == "step"
    ]
    return sorted(steps, key=lambda step: step["at"])


def advances(steps: Sequence[Event]) -> Iterator[Event]:
    """Yield the committed steps that took the job beyond its highest step so far."""
    reached = 0
    for step in steps:
        if step["committed"] and step["step"] > reached:
            reached = step["step"]
            yield step


def steps_lost(steps: Sequence[Event]) -> int:
    """Count the steps that failed to commit or were repeated after a rollback to a checkpoint."""
    uncommitted: dict[int, Counter[int]] = {}
    position = repeated = 0
    for step in steps:
        number = step["step"]
        if not step["committed"]:
            uncommitted.setdefault(number, Counter())[step["group"]] += 1
        else:
            repeated += position - number + 1 if number < position else 0
            position = number
    return repeated + sum(max(by_group.values()) for by_group in uncommitted.values())


def median_step_s(times: Sequence[float]) -> float:
    """Return the median step time, given at least two times at which the job advanced."""
    return median(after - before for before, after in pairwise(times))


def goodput(steps: Sequence[Event], start: float, end: float, step_s: float, groups: int) -> float:
    """Return the batches that advanced the job, as a percentage of those of a fault-free job."""
    batches: int = sum(step["replicas"] for step in advances(steps) if start < step["at"] <= end)
    return 100 * batches * step_s / (groups * (end - start))
