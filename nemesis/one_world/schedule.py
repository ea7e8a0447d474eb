"""Turns a seed into a job without replicas and two faults of ``overlap.schedule``. Pure.

``crash`` kills one rank of its node. A spare or a new node replaces each node that is lost or terminated. No
pair loses two nodes, because a job that loses a node and its mirror returns to its last checkpoint.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from nemesis.layout import Layout
from nemesis.plan import Feature, Plan, Settings

CHECKPOINTER, TRANSFORMERS, LIGHTNING = "world_loop", "world_transformers", "world_lightning"
FRAMEWORKS = {TRANSFORMERS: "transformers", LIGHTNING: "lightning"}
"""The package that each observed script needs."""
THREE, FOUR, SHARDED = Layout(1, 3, nodes=3), Layout(1, 4, nodes=2), Layout(1, 3, fsdp=True, nodes=3)

SCENARIOS: tuple[tuple[str, Layout, str, set[Feature]], ...] = (
    (CHECKPOINTER, THREE, "crash-other lose-host", set()),
    (TRANSFORMERS, THREE, "full lose-host", {Feature.SPARE}),
    (LIGHTNING, THREE, "term-host term-other", set()),
    (CHECKPOINTER, SHARDED, "full lose-other", {Feature.SPARE}),
    (LIGHTNING, FOUR, "crash-host lose-other", {Feature.SPARE}),
    (CHECKPOINTER, FOUR, "full term-host", {Feature.SPARE}),
    (TRANSFORMERS, THREE, "crash-host term-other", set()),
    (CHECKPOINTER, THREE, "term-host term-other", {Feature.SPARE}),
)
"""Consecutive seeds cycle through these, each with its own order and timing."""


def make_world_plan(seed: int, settings: Settings) -> Plan:
    """Return the plan of a seed."""
    script, layout, names, features = SCENARIOS[(seed - 1) % len(SCENARIOS)]
    faults = Random(f"one world {seed}").sample(names.split(), 2)
    mode = Feature.AUTO_PREPARE if script in FRAMEWORKS else Feature.CHECKPOINTER
    needed = frozenset({Feature.ONE_WORLD, Feature.NODE_LOSS, mode, *features})
    return Plan(seed, layout, ("+".join(faults),), needed, replace(settings, script=script))
