"""Decides whether a world that stands still is in a deadlock that waiting cannot resolve. Does no I/O.

Only positive evidence counts. Every rank must be waiting or stopped, every launcher must keep reporting, and
the evidence must stay the same for a while. Anything else is left to the timeout in ``limit``.

``world_watch`` supplies the samples. The four causes are a network link that is down, a rank that a signal
has stopped, ranks that have called different collectives, and ranks that wait for each other in a cycle.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from math import inf

import msgspec

from procguard.agent.hangs.blockages import States, blocked_calls, find_blockages
from procguard.agent.hangs.evidence import Call, RankState, library_frames
from procguard.agent.hangs.root_cause import diagnose
from procguard.agent.hangs.wording import grouped_stacks, join_truncated, ranks_and_host
from procguard.agent.spec import Diagnosis

QUIET_S_MIN = 4.0
HOLD_S_MIN = 15.0
"""When the nodes begin to collect evidence, and how long it must then stay the same."""
QUIET_STEPS = 1.1
HOLD_STEPS = 1.0
"""The same two times for slow steps, in step times."""
GAP_S_MAX = 8.0
"""A node that has not reported for this long may have been suspended, so the evidence starts over."""
_OPERATIONS = ("allreduce", "allgather", "reducescatter", "alltoall", "broadcast")
"""Each has variants that can complete together, such as ``all_gather`` and ``_allgather_base``."""


class Sample(msgspec.Struct, frozen=True, omit_defaults=True):
    """One observation of a rank.

    Attributes:
        is_blocked: Its main thread cannot continue until an operation of Gloo or NCCL completes. A pending
            collective does not prove that, because it may be asynchronous.
        is_sending: It has data in flight.
        stopped_at_cpu_s: Its CPU time, if a signal has stopped it and no debugger is attached. That time
            advances in a process that is only being throttled with SIGSTOP.
    """

    state: RankState
    is_blocked: bool = False
    is_sending: bool = False
    stopped_at_cpu_s: float | None = None


class NodeSample(msgspec.Struct, frozen=True, omit_defaults=True):
    """One observation of a node. ``unreachable`` has the group ranks of the nodes that it cannot reach."""

    serial: int
    """Grows with each observation, which tells a new sample from a repeated one."""
    ranks: tuple[Sample, ...]
    unreachable: tuple[int, ...] = ()


class Cause(Enum):
    STOPPED_RANK = "stopped rank"
    BROKEN_LINK = "broken link"
    MISMATCH = "mismatch"
    CYCLE = "cycle"


Links = tuple[tuple[int, int], ...]
"""Pairs of group ranks."""


@dataclass(frozen=True, slots=True)
class Deadlock:
    cause: Cause
    diagnosis: Diagnosis
    links: Links = ()


def quiet_limit_s(step_s: float) -> float:
    """Return how long the workers may go without a step or a collective before they are sampled."""
    return max(QUIET_S_MIN, QUIET_STEPS * step_s)


class DeadlockMachine:
    """Follows the nodes' samples from one start of the workers to the next."""

    def __init__(self, nodes: int, world_size: int) -> None:
        self._nodes = nodes
        self._world_size = world_size
        self._serials: dict[int, int] = {}
        self._evidence: object = None
        self._held_since = -inf
        self._observed_at = -inf

    def observe(self, nodes: Mapping[int, NodeSample], step_s: float, now: float) -> Deadlock | None:
        """Return a deadlock once the same evidence for it has lasted long enough.

        ``nodes`` has the latest sample of each node whose workers stand still, by group rank.
        """
        samples = {rank.state.rank: rank for node in nodes.values() for rank in node.ranks}
        links = _links(nodes)
        is_complete = len(nodes) == self._nodes and len(samples) == self._world_size
        if not (is_complete and (cause := _find_cause(samples, links))):
            self._evidence = None
            return None
        # The lighthouse keeps the last sample of a launcher that has been suspended.
        if any(node.serial == self._serials.get(index) for index, node in nodes.items()):
            return None
        self._serials = {index: node.serial for index, node in nodes.items()}
        evidence = cause, links, {rank: _position(sample) for rank, sample in samples.items()}
        if evidence != self._evidence or now - self._observed_at > GAP_S_MAX:
            self._evidence = evidence
            self._held_since = now
        self._observed_at = now
        if now - self._held_since < max(HOLD_S_MIN, HOLD_STEPS * step_s):
            return None
        return Deadlock(cause, _explain(cause, nodes), links)


def awaited_rank(nodes: Iterable[NodeSample]) -> RankState | None:
    """Return a rank that is not waiting while others are, which need not be a deadlock."""
    samples = [rank for node in nodes for rank in node.ranks]
    busy = [sample for sample in samples if not sample.state.is_waiting]
    if not 0 < len(busy) < len(samples):
        return None
    # A rank that has not answered in time may be waiting too.
    found = min(
        busy, key=lambda sample: (sample.stopped_at_cpu_s is None, not sample.state.stack, sample.state.rank)
    )
    if found.stopped_at_cpu_s is None:
        return found.state
    return msgspec.structs.replace(found.state, condition="is suspended by a signal")


def _links(nodes: Mapping[int, NodeSample]) -> Links:
    pairs = ((own, other) for own, node in nodes.items() for other in node.unreachable if other in nodes)
    return tuple(sorted({(min(pair), max(pair)) for pair in pairs}))


def _position(sample: Sample) -> object:
    """Return the values that change if a rank makes any progress."""
    numbers = {name: group.last for name, group in (sample.state.groups or {}).items()}
    return sample.stopped_at_cpu_s, numbers, [frame for frame in sample.state.stack if not frame.is_library]


def _find_cause(samples: Mapping[int, Sample], links: Links) -> Cause | None:
    running = {rank: sample.state for rank, sample in samples.items() if sample.stopped_at_cpu_s is None}
    if not (running and all(state.is_waiting for state in running.values())):
        return None
    if links:
        return Cause.BROKEN_LINK
    if len(running) < len(samples):
        return Cause.STOPPED_RANK
    # Data in flight may still complete an operation, and unknown collectives (None) prove nothing.
    if any(sample.is_sending or sample.state.groups is None for sample in samples.values()):
        return None
    if _has_mismatch(running):
        return Cause.MISMATCH
    # Another thread of the script could still make the call that is missing.
    are_blocked = all(sample.is_blocked and not sample.state.helpers for sample in samples.values())
    return Cause.CYCLE if are_blocked and _can_nothing_complete(running) else None


def _has_mismatch(states: States) -> bool:
    """Whether a rank is in a collective, and a peer has made a different call with the same number."""
    signatures: dict[object, set[tuple[str, int]]] = {}
    pending = set()
    for state in states.values():
        for name, group in (state.groups or {}).items():
            for call in group.calls:
                key = name, group.members, call.backend, call.number
                signatures.setdefault(key, set()).add(_signature(call))
                if call.is_pending:
                    pending.add(key)
    return any(len(signatures[key]) > 1 for key in pending)


def _signature(call: Call) -> tuple[str, int]:
    """Return what must be equal on all ranks. In other operations, the input sizes may differ."""
    name = call.name.replace("_", "")
    operation = next((operation for operation in _OPERATIONS if operation in name), name)
    return operation, call.size if operation in ("allreduce", "broadcast") else 0


def _can_nothing_complete(states: States) -> bool:
    """Whether each rank is in an operation that lacks a peer, and in none that has all its peers."""
    # A *blockage* is an operation in which the ``present`` ranks wait for a missing peer. The three tests:
    # every rank is in one, every pending collective is one, and no send has a matching receive.
    blockages = find_blockages(states)
    lacking_calls = sum(len(blockage.present) for blockage in blockages if blockage.call)
    return (
        {rank for blockage in blockages for rank in blockage.present} == states.keys()
        and lacking_calls == len(list(blocked_calls(states)))
        and _transfers(states.values(), "send").isdisjoint(
            (peer, rank) for rank, peer in _transfers(states.values(), "recv")
        )
    )


def _transfers(states: Iterable[RankState], function: str) -> set[tuple[int, int]]:
    """Return ``(rank, peer)`` for the ranks that are in this function of ``torch.distributed``."""
    return {
        (state.rank, peer)
        for state in states
        if state.wait and any(frame.function == function for frame in library_frames(state.stack))
        for peer in state.wait.members
    }


def _explain(cause: Cause, nodes: Mapping[int, NodeSample]) -> Diagnosis:
    samples = [rank for _, node in sorted(nodes.items()) for rank in node.ranks]
    states = [sample.state for sample in samples]
    if cause is Cause.BROKEN_LINK:
        found = _blame_links([[nodes[end].ranks[0].state.host for end in link] for link in _links(nodes)])
    elif cause is Cause.STOPPED_RANK:
        found = _blame_stopped([sample.state for sample in samples if sample.stopped_at_cpu_s is not None])
    else:
        return diagnose(states, len(states), is_stalled=True)
    return replace(found, details=grouped_stacks(states))


def _blame_links(links: Sequence[Sequence[str]]) -> Diagnosis:
    texts = [f"the link between {first} and {second} is down" for first, second in sorted(map(sorted, links))]
    # If all broken links share one host, blame only that host.
    ends = {host for link in links for host in link}
    return Diagnosis(join_truncated(texts), hosts=tuple(sorted(ends.intersection(*links) or ends)))


def _blame_stopped(states: Sequence[RankState]) -> Diagnosis:
    return Diagnosis(
        f"a signal has suspended {ranks_and_host(states)}, and the other ranks are waiting",
        tuple(state.rank for state in states),
        hosts=tuple(sorted({state.host for state in states})),
    )
