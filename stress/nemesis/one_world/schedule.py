"""Turns a seed into a job without replicas and two faults of ``overlap.schedule``. Pure.

``crash`` kills one rank of its node. A spare or a new node replaces each node that is lost or terminated. No
pair loses two nodes, because a job that loses a node and its mirror returns to its last checkpoint.

The faults of ``unhealthy`` are:

- ``flaky`` kills every worker on its host, and ``slow`` makes it three times slower.
- ``drain`` runs ``procguard drain``. ``usr2`` is ``term`` with SIGUSR2.
- ``cut`` silently drops the traffic between the two nodes that do not host the lighthouse.
- ``mismatch`` makes a rank enter an extra barrier, ``suspend`` sends it SIGSTOP, ``stuck`` blocks it before
  it creates its ``Checkpointer``, and ``nan`` makes its gradients NaN once.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from stress.nemesis.layout import Layout
from stress.nemesis.plan import Feature, Plan, Settings

CHECKPOINTER, TRANSFORMERS, LIGHTNING = "world_loop", "world_transformers", "world_lightning"
FRAMEWORKS = {TRANSFORMERS: "transformers", LIGHTNING: "lightning"}
"""The package that each observed script needs."""
THREE, FOUR, SHARDED = Layout(1, 3, nodes=3), Layout(1, 4, nodes=2), Layout(1, 3, fsdp=True, nodes=3)
AFTER_RESTART = ("mismatch", "suspend", "stuck", "nan")
"""A restart would erase these faults, so they hit the attempt that recovers from the other fault."""

SCENARIOS: tuple[tuple[str, Layout, str, set[Feature]], ...] = (
    (CHECKPOINTER, THREE, "crash-other lose-host", set()),
    (TRANSFORMERS, THREE, "full lose-host", {Feature.SPARE}),
    (LIGHTNING, THREE, "term-host term-other", set()),
    (CHECKPOINTER, SHARDED, "full lose-other", {Feature.SPARE}),
    (LIGHTNING, FOUR, "crash-host lose-other", {Feature.SPARE}),
    (CHECKPOINTER, FOUR, "full term-host", {Feature.SPARE}),
    (TRANSFORMERS, THREE, "crash-host term-other", set()),
    (CHECKPOINTER, THREE, "term-host term-other", {Feature.SPARE}),
    (CHECKPOINTER, THREE, "cut-other crash-host", {Feature.SPARE}),
    (CHECKPOINTER, SHARDED, "mismatch-host lose-other", {Feature.SPARE}),
    (CHECKPOINTER, THREE, "slow-other usr2-host", {Feature.SPARE}),
    (CHECKPOINTER, SHARDED, "flaky-other full", {Feature.SPARE}),
    (CHECKPOINTER, THREE, "stuck-other lose-host", {Feature.SPARE, Feature.SHORT_TIMEOUT}),
    (CHECKPOINTER, SHARDED, "nan-other crash-host", {Feature.SPARE}),
    (CHECKPOINTER, THREE, "suspend-host term-other", {Feature.SPARE}),
    (CHECKPOINTER, SHARDED, "drain-host crash-other", {Feature.SPARE}),
    (CHECKPOINTER, THREE, "nan-host lose-other", {Feature.SPARE}),
    (CHECKPOINTER, SHARDED, "cut-other full", {Feature.SPARE}),
)
"""Consecutive seeds cycle through these, each with its own order and timing."""


def make_world_plan(seed: int, settings: Settings) -> Plan:
    """Return the plan of a seed."""
    script, layout, names, features = SCENARIOS[(seed - 1) % len(SCENARIOS)]
    faults = Random(f"one world {seed}").sample(names.split(), 2)
    faults.sort(key=lambda fault: not fault.startswith(AFTER_RESTART))
    mode = Feature.AUTO_PREPARE if script in FRAMEWORKS else Feature.CHECKPOINTER
    needed = frozenset({Feature.ONE_WORLD, Feature.NODE_LOSS, mode, *features})
    return Plan(seed, layout, ("+".join(faults),), needed, replace(settings, script=script))
