"""Decides when a spare may replace a silent node before its keep-alive timeout. Does no I/O.

If the node was only slow, that costs a restart and the steps since its mirror, but never the job's state.

A *spare* is a node that waits outside the running *round* (the current set of training nodes). A node's
*mirror* is the copy of its snapshot in another node's memory. In a *takeover*, another node starts a new
lighthouse because the previous one's node, the *predecessor*, is silent. ``SilentNodes`` calls
``replaceable_node`` and ``is_predecessor_lost`` twice per second. ``mirrored_step`` is for the run's status.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from procguard.lighthouse.members import Slot
from procguard.lighthouse.rendezvous.run import Run
from procguard.wire.node_list_messages import LeaseUpdate

SILENT_S = 3.0


def mirrored_step(run: Run) -> int | None:
    """Return the newest step of which every node of the running round holds a mirror, if there is one."""
    if run.round is None or run.cancel_reason or run.finished:
        return None
    nodes = [run.nodes.get(node.name) for node in run.round.nodes]
    steps = [node.mirrored_step for node in nodes if node and node.mirrored_step is not None]
    return min(steps, default=None) if len(steps) == len(nodes) else None


def replaceable_node(run: Run, slots: Iterable[Slot], heartbeat_timeout_s: float, now: float) -> Slot | None:
    """Return the node to evict now, if any. It must be the only silent one, so that its mirror survives.

    ``slots`` are the lighthouse's heartbeat records, one per node.
    """
    by_name = {slot.member.replica_id: slot for slot in slots}
    reachable = {
        name
        for name, slot in by_name.items()
        if now - slot.heartbeat_at <= heartbeat_timeout_s
        # If this node has only just recovered, the silent one may have suffered the same outage.
        and now - slot.responsive_since >= SILENT_S
        and not (slot.suspect or slot.stopped)
    }
    names = {node.name for node in run.round.nodes} if run.round else set()
    unreachable = (names & by_name.keys()) - reachable
    if len(unreachable) != 1:
        return None
    (name,) = unreachable
    is_silent = now - by_name[name].heartbeat_at >= SILENT_S
    return by_name[name] if is_silent and _is_replaceable(run, name, reachable) else None


def is_predecessor_lost(run: Run, lease: LeaseUpdate) -> bool:
    """After a takeover, return whether only the previous lighthouse's node is missing, and has timed out.

    The other nodes could not report during the takeover, but that node's silence began before it.
    """
    missing = [node for node in run.round.nodes if node.name not in run.nodes] if run.round else []
    if not lease.predecessor or [node.offer.launcher for node in missing] != [lease.predecessor]:
        return False
    timeout_s = SILENT_S if _is_replaceable(run, missing[0].name, run.nodes) else run.keep_alive_s
    return lease.predecessor_silent_s >= timeout_s


def _is_replaceable(run: Run, name: str, reachable: Collection[str]) -> bool:
    """Return whether the job's state survives without a node, and spares can fill all vacant places."""
    assert run.round is not None
    offers = {node.name: node.offer for node in run.round.nodes}
    # A keep-alive timeout that the user has set is never shortened.
    if run.finished or not all(offer.has_default_keep_alive for offer in offers.values()):
        return False
    present = {node_name: node for node_name, node in run.nodes.items() if node_name in reachable}
    others = [present[node_name] for node_name in offers if node_name in present]
    vacancies = len(offers) - len(others)
    is_mirrored = bool(others) and vacancies == 1 and all(other.mirrored_step is not None for other in others)
    spares = [node.offer for node_name, node in present.items() if node_name not in offers and node.offer]
    fitting = sum(spare.local_world_size == offers[name].local_world_size for spare in spares)
    # ``is_mirror_saved`` means that a checkpoint is as recent as the mirrors, which covers several lost
    # nodes.
    return fitting >= vacancies and (is_mirrored or any(other.is_mirror_saved for other in others))
