"""Turns a seed into the nodes that a job loses, and what takes their place. Pure.

A fault is named ``VICTIM:REPLACEMENT``. The victim ``host`` is the node that hosts the lighthouse at that
moment, and ``otherN`` is the Nth of the other nodes that train. The replacement is ``spare``, which already
waits, ``later``, which starts after the loss, or ``none``.
"""

from __future__ import annotations

from dataclasses import replace

from stress.nemesis.layout import Layout
from stress.nemesis.plan import Feature, Plan, Settings

DEBIAN, NO_NAMES, MASTER, ELASTIC = (
    Feature.DEBIAN_NAMES,
    Feature.NO_NAMES,
    Feature.MASTER_ADDR,
    Feature.ELASTIC,
)


def _replicas(count: int, ranks: int, nodes: int, *, fsdp: bool = False) -> Layout:
    return Layout(count, ranks, fsdp, nodes)


def _world(nodes: int) -> Layout:
    return Layout(1, nodes, fsdp=True, nodes=nodes)


SCENARIOS: tuple[tuple[Layout, str, set[Feature]], ...] = (
    (_replicas(2, 1, 2), "host:none", {NO_NAMES}),
    (_world(2), "other1:spare", {NO_NAMES}),
    (_replicas(3, 1, 3), "host:none host:none", {DEBIAN}),
    (_replicas(2, 1, 2), "host:none", {MASTER, DEBIAN}),
    (_world(2), "host:spare", {DEBIAN}),
    (_replicas(2, 2, 4), "host:spare", {NO_NAMES}),
    (_replicas(2, 2, 2), "other1:spare", set()),
    (_replicas(2, 1, 2), "host:later host:none", {MASTER}),
    (_world(3), "other1:none", {ELASTIC, DEBIAN}),
    (_replicas(2, 1, 2), "host:spare host:later", {NO_NAMES}),
    (_replicas(4, 1, 4), "other3:none other2:none other1:none", {DEBIAN}),
    (_world(2), "host:later host:spare", set()),
    (_replicas(2, 2, 4, fsdp=True), "other1:later", {DEBIAN}),
    (_replicas(3, 1, 3), "other1:later other2:spare", {NO_NAMES}),
    (_world(3), "host:none host:none", {ELASTIC, NO_NAMES}),
    (_replicas(2, 2, 2, fsdp=True), "host:later", {MASTER, DEBIAN}),
    (_replicas(2, 2, 4), "other3:none", set()),
    (_world(3), "other2:later", {NO_NAMES}),
    (_replicas(2, 2, 4), "host:later", {MASTER, DEBIAN}),
    (_replicas(4, 1, 4), "host:none host:spare", {NO_NAMES}),
    (_replicas(1, 2, 2), "other1:spare", {Feature.ONE_REPLICA}),
    (_replicas(1, 2, 2, fsdp=True), "host:spare", {Feature.ONE_REPLICA, NO_NAMES}),
)
"""Consecutive seeds cycle through these, each with its own timing."""


def make_node_plan(seed: int, settings: Settings) -> Plan:
    """Return the plan of a seed."""
    layout, faults, features = SCENARIOS[(seed - 1) % len(SCENARIOS)]
    needed = frozenset({Feature.NODE_LOSS, Feature.BUILT_IN, *features})
    return Plan(seed, layout, tuple(faults.split()), needed, replace(settings, script="launched"))
