"""Turns a seed into a plan. Pure.

Faults are distributed over blocks of 20 seeds, so that every block contains every fault except those of
``make_checkpoint_plan``. A seed's plan does not depend on which other seeds run.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from stress.nemesis.faults import FAULTS, Fault, Position
from stress.nemesis.layout import CHECKPOINT_LAYOUTS, LAYOUTS, Layout
from stress.nemesis.plan import Feature, Plan, Settings

BLOCK = 20
FAULTS_PER_SEED = 5
CHECKPOINT_SEEDS = 10
CHECKPOINT_KILLS = ("snapshot_any", "snapshot_all", "snapshot_all", "snapshot_copy", "snapshot_write") * 2
CHECKPOINT_STOPS = ("snapshot_preempt", "snapshot_hung")


def make_plan(
    seed: int, settings: Settings, layout: Layout | None = None, names: Sequence[str] | None = None
) -> Plan:
    """Return the seed's plan, with the given layout or faults instead of its own. Raises ``ValueError``."""
    block, index = divmod(seed - 1, BLOCK)
    if names is None:
        layout, faults = _distribute(block, layout)[index]
    else:
        if unknown := [name for name in names if name not in FAULTS]:
            raise ValueError(f"Unknown faults: {', '.join(unknown)}. Use --list to see all faults.")
        faults = [FAULTS[name] for name in names]
        start = index % len(LAYOUTS)
        choices = [layout] if layout else [*LAYOUTS[start:], *LAYOUTS[:start]]
        layout = next((each for each in choices if all(fault.fits(each) for fault in faults)), choices[0])
        if problem := conflict(layout, faults):
            raise ValueError(problem)
    features = frozenset(feature for fault in faults for feature in fault.needs)
    if Feature.BUILT_IN in features:
        settings = replace(settings, script="built_in")
    return Plan(seed, layout, tuple(fault.name for fault in faults), features, settings)


def make_checkpoint_plan(seed: int, settings: Settings, layout: Layout | None = None) -> Plan:
    """Return a plan of ten kills and a preemption for a job with ``checkpoint_dir`` and warm restarts."""
    names = [*CHECKPOINT_KILLS, CHECKPOINT_STOPS[seed % len(CHECKPOINT_STOPS)]]
    random.Random(seed).shuffle(names)
    layout = layout or CHECKPOINT_LAYOUTS[(seed - 1) % len(CHECKPOINT_LAYOUTS)]
    return make_plan(seed, replace(settings, run_args=("--warm-restart", *settings.run_args)), layout, names)


def conflict(layout: Layout, faults: Sequence[Fault]) -> str | None:
    """Return why these faults cannot hit one job in this order, if they cannot."""
    for index, fault in enumerate(faults):
        if not fault.fits(layout) or (layout.replicas == 1 and Feature.BUILT_IN not in fault.needs):
            return f"{fault.name} does not apply to the layout {layout}. Use --list to see where it does."
        if {Position.FIRST: 0, Position.LAST: len(faults) - 1}.get(fault.position, index) != index:
            return f"{fault.name} must be the {fault.position.name.lower()} fault. Reorder --faults."
        for other in faults:
            if fault.avoids & other.needs:
                return f"{fault.name} and {other.name} need different training options. Run them separately."
    return None


@cache
def _distribute(block: int, only: Layout | None) -> list[tuple[Layout, list[Fault]]]:
    generator = random.Random(block)
    seeds: list[tuple[Layout, list[Fault]]] = [(only or LAYOUTS[i % len(LAYOUTS)], []) for i in range(BLOCK)]
    eligible = [each for each in FAULTS.values() if Feature.BUILT_IN not in each.needs]
    # Assign each fault to one seed, the most restricted first. Then fill up the seeds with cheap faults.
    for fault in sorted(eligible, key=lambda each: (sum(map(each.fits, LAYOUTS)), -each.restarts)):
        if choices := [entry for entry in seeds if _accepts(*entry, fault)]:
            generator.shuffle(choices)
            min(choices, key=lambda entry: _cost(entry[0], [*entry[1], fault]))[1].append(fault)
    uses: Counter[str] = Counter()
    for layout, faults in seeds:
        while len(faults) < FAULTS_PER_SEED:
            cheap = [each for each in eligible if each.restarts <= 1 and _accepts(layout, faults, each)]
            weights = [_weight(layout, each) / (1 + uses[each.name]) for each in cheap]
            faults.extend(generator.choices(cheap, weights))
            uses[faults[-1].name] += 1
        generator.shuffle(faults)
        faults.sort(key=lambda fault: fault.position)
    return seeds


def _accepts(layout: Layout, faults: list[Fault], fault: Fault) -> bool:
    return fault not in faults and not conflict(
        layout, sorted([*faults, fault], key=lambda each: each.position)
    )


def _cost(layout: Layout, faults: list[Fault]) -> int:
    """Estimate the effort in units of one process start."""
    return sum(1 + fault.restarts * layout.ranks + fault.is_slow for fault in faults)


def _weight(layout: Layout, fault: Fault) -> float:
    """Prefer node faults where they apply, because few layouts have nodes. Avoid other slow faults."""
    if not fault.fits(Layout(layout.replicas, layout.ranks, layout.fsdp)):
        return 8.0
    return 0.1 if fault.is_slow else 1.0
