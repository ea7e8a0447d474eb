"""Decides when a spare may replace a silent node before its keep-alive timeout. Does no I/O.

If the node was only slow, that costs a restart and the steps since its mirror, but never the job's state.
"""

from __future__ import annotations

from collections.abc import Iterable

from procguard.lighthouse.members import Slot
from procguard.lighthouse.rendezvous.run import Run

SILENT_S = 3.0


def mirrored_step(run: Run) -> int | None:
    """Return the newest step of which every node of the running round holds a mirror, if there is one."""
    if run.round is None or run.cancel_reason or run.finished:
        return None
    nodes = [run.nodes.get(each.name) for each in run.round.nodes]
    steps = [node.mirrored_step for node in nodes if node and node.mirrored_step is not None]
    return min(steps, default=None) if len(steps) == len(nodes) else None


def replaceable_node(run: Run, slots: Iterable[Slot], heartbeat_timeout_s: float, now: float) -> Slot | None:
    """Return the node to evict now, if any. It must be the only silent one, so that its mirror survives."""
    if run.round is None or mirrored_step(run) is None:
        return None
    offers = {each.name: each.offer for each in run.round.nodes}
    if not all(offer.has_default_keep_alive for offer in offers.values()):
        return None
    by_name = {slot.member.replica_id: slot for slot in slots}
    reachable = {
        name
        for name, slot in by_name.items()
        if now - slot.heartbeat_at <= heartbeat_timeout_s
        and now - slot.responsive_since >= SILENT_S
        and not (slot.suspect or slot.stopped)
    }
    if len(unreachable := offers.keys() - reachable) != 1:
        return None
    (name,) = unreachable
    spares = [run.nodes[each].offer for each in reachable - offers.keys() if each in run.nodes]
    has_spare = any(each and each.local_world_size == offers[name].local_world_size for each in spares)
    silent = by_name.get(name)
    return silent if has_spare and silent and now - silent.heartbeat_at >= SILENT_S else None
