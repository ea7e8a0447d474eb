"""Turns a seed into two faults that overlap, named ``FIRST+SECOND``. Pure.

``lose`` powers a node off, and ``term`` sends SIGTERM to its launcher. Their victim is the ``host`` of the
lighthouse or an ``other`` node that trains. Two victims are of different replicas. ``full`` fills the
checkpoint directory's file system, and ``outage`` kills MinIO. Every pair leaves a copy of the state.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from stress.nemesis.layout import Layout
from stress.nemesis.plan import Feature, Plan, Settings

TWO, THREE = Layout(2, 1, nodes=2), Layout(3, 1, nodes=3)
SPANNING, WORLD = Layout(2, 2, nodes=4), Layout(1, 2, fsdp=True, nodes=2)

SCENARIOS: tuple[tuple[Layout, str, set[Feature]], ...] = (
    (THREE, "lose-host lose-other", set()),
    (TWO, "full lose-host", set()),
    (TWO, "outage lose-other", set()),
    (TWO, "term-host term-other", {Feature.SPARE}),
    (THREE, "lose-host term-other", set()),
    (TWO, "full term-host", set()),
    (TWO, "outage term-host", set()),
    (SPANNING, "lose-other term-host", set()),
    (TWO, "full lose-other", {Feature.SPARE}),
    (TWO, "outage lose-host", set()),
    (THREE, "lose-other term-host", set()),
    (TWO, "outage term-other", {Feature.SPARE}),
    (WORLD, "outage lose-host", {Feature.SPARE}),
)
"""Consecutive seeds cycle through these, each with its own order and timing."""


def make_overlap_plan(seed: int, settings: Settings) -> Plan:
    """Return the plan of a seed."""
    layout, names, features = SCENARIOS[(seed - 1) % len(SCENARIOS)]
    faults = Random(f"overlap {seed}").sample(names.split(), 2)
    needed, script = {Feature.OVERLAP, Feature.NODE_LOSS, Feature.BUILT_IN, *features}, "launched"
    if "outage" in faults:
        needed, script = needed | {Feature.BUCKET}, "in_bucket"
    return Plan(seed, layout, ("+".join(faults),), frozenset(needed), replace(settings, script=script))
