"""Finds stragglers (unusually slow replicas), and decides whether evicting them would speed up the job."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median_low

from procguard.wire.snapshot_messages import StragglerView

SLOWDOWN_MIN = 1.25
SLOWDOWN_TO_RECOVER = 1.15
EXCESS_S_MIN = 0.002
"""A straggler must be at least this much slower than the median. Smaller differences are noise."""
COST_MIN = 0.02
"""A straggler must also cost the job at least this fraction of each step's time."""
SPEEDUP_MIN = 1.1


def find_stragglers(
    compute_s: Mapping[str, float], step_s: float, current_stragglers: Collection[str] = ()
) -> dict[str, StragglerView]:
    """Return the stragglers, given each replica's compute time per step.

    A replica becomes a straggler at ``SLOWDOWN_MIN`` times the median compute time. To avoid flapping, it
    remains one until it drops below ``SLOWDOWN_TO_RECOVER`` times the median.
    """
    if len(compute_s) < 2:
        return {}
    usual_s = median_low(compute_s.values())
    found = {}
    for name, seconds in compute_s.items():
        factor = seconds / usual_s
        excess_s = seconds - usual_s
        cost = excess_s / max(step_s, seconds)
        is_slow = factor >= (SLOWDOWN_TO_RECOVER if name in current_stragglers else SLOWDOWN_MIN)
        if is_slow and excess_s >= EXCESS_S_MIN and cost >= COST_MIN:
            found[name] = StragglerView(factor, cost)
    return found


def worth_evicting(
    compute_s: Mapping[str, float], stragglers: Collection[str], step_s: float, max_evictions: int
) -> list[str]:
    """Return the stragglers whose eviction maximizes throughput, if the speedup reaches ``SPEEDUP_MIN``.

    An eviction shortens each step, but also removes one batch from it. ``outliers`` calls this, and sets
    ``max_evictions`` so that the job keeps ``min_replicas``.
    """
    slowest_first = sorted(compute_s, key=compute_s.__getitem__, reverse=True)
    longest_s = compute_s[slowest_first[0]]
    overhead_s = max(0.0, step_s - longest_s)

    def rate(evicted: int) -> float:
        """Return the batches per second after the evictions. The slowest replica left sets the pace."""
        return (len(compute_s) - evicted) / (compute_s[slowest_first[evicted]] + overhead_s)

    best = max(range(min(len(stragglers), max(0, max_evictions)) + 1), key=rate)
    return slowest_first[:best] if rate(best) >= SPEEDUP_MIN * rate(0) else []
