"""Turns a seed into the faults of a job in a bucket. Pure.

``outage`` kills the server during an upload, and ``long-outage`` also outlasts the lighthouse's lease. In a
``race``, two replicas write one step concurrently. The other faults are those of ``node_loss.schedule``.
"""

from __future__ import annotations

from dataclasses import replace

from stress.nemesis.layout import Layout
from stress.nemesis.plan import Feature, Plan, Settings

MASTER = Feature.MASTER_ADDR
WORLD = Layout(1, 2, fsdp=True, nodes=2)

SCENARIOS: tuple[tuple[Layout, str, set[Feature]], ...] = (
    (Layout(2, 1, nodes=2), "race outage host:none", {MASTER}),
    (WORLD, "long-outage host:spare", set()),
    (Layout(2, 1, nodes=2), "long-outage race host:later", set()),
    (Layout(2, 2, nodes=2), "race outage host:none", set()),
    (Layout(3, 1, nodes=3), "host:none race outage", {Feature.NO_NAMES}),
    (WORLD, "host:later outage", set()),
    (Layout(2, 1, nodes=2), "host:later long-outage race", {MASTER, Feature.DEBIAN_NAMES}),
    (Layout(2, 2, fsdp=True, nodes=2), "outage race host:none", {MASTER}),
    (WORLD, "outage other1:spare", set()),
    (Layout(2, 1, nodes=2), "host:spare race outage host:none", set()),
)
"""Consecutive seeds cycle through these, each with its own timing."""


def make_bucket_plan(seed: int, settings: Settings) -> Plan:
    """Return the plan of a seed."""
    layout, faults, features = SCENARIOS[(seed - 1) % len(SCENARIOS)]
    needed = frozenset({Feature.BUCKET, Feature.NODE_LOSS, Feature.BUILT_IN, *features})
    return Plan(seed, layout, tuple(faults.split()), needed, replace(settings, script="in_bucket"))
