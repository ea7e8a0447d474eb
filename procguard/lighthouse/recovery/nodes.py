"""Decides which of the ready nodes run the next *attempt*, which is one start of the workers.

After each attempt, ``policy.decide`` updates the immutable ``NodeHistory`` with ``aged`` and
``with_failure``, and then calls ``place``. The last attempt's nodes are the *members*. With spares B and C:

1. Rank 3 fails twice on node A. A is now *unwanted*, like a drained node or one end of a broken link.
2. ``place`` *excludes* A, because B can replace it. A waits like a spare, so it can keep hosting the
   lighthouse, and returns if the job would otherwise have too few nodes.
3. This begins a *trial*: was the node faulty, or is it the rank's code or data? Rank 3 soon fails on B too,
   which becomes one of the trial's ``followers``. B may also be faulty, so the rank moves on to C.
4. It fails on C, and no spare is left. The nodes were not the cause, so all three are *cleared* of blame.
5. If it fails on C again without a step, the node whose failure is the oldest gets another turn.

``NodeHistory.failures`` names a node once per failure, and expires. ``suspects`` keeps the order of the
failures even after that, to choose among the spares. ``reasons`` has the texts for the console.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from procguard.lighthouse.health.attribution import smallest_cover
from procguard.system.text import join_names
from procguard.wire.messages import clipped
from procguard.wire.rendezvous_messages import Exclusion, FailureOrigin, NodeHistory, Trial

FAILURES_MAX = 2
EXPIRY_S = 24 * 3600.0
"""The training time after which a node without a new failure is no longer unwanted."""
TRIAL_S_MIN = 600.0
LINKS_MAX = 1_000
ACTIONS_MAX = 5


class Cluster(NamedTuple):
    """The nodes between two attempts. The default stands for a rendezvous that chooses its nodes itself."""

    hosts: Mapping[str, str] = {}
    """The host of each live node."""
    ready: Sequence[str] = ()
    """The nodes that could run the next attempt. Among equals, the first are chosen."""
    members: Sequence[str] = ()
    """The ready nodes that ran the last attempt, in rank order."""
    min_nodes: int = 0
    max_nodes: int = 0
    can_exclude: bool = False
    """Whether all members can pass their snapshots on to a replacement. torchrun's agents cannot."""


class Placement(NamedTuple):
    """The nodes of the next attempt, and the history that records this choice."""

    nodes: tuple[str, ...]
    history: NodeHistory


def aged(history: NodeHistory, ran_s: float) -> NodeHistory:
    """Drop the evidence that has expired during an attempt."""
    left = {name: left_s - ran_s for name, left_s in history.expiries if left_s > ran_s}
    trial = history.trial
    return history._replace(
        failures=tuple(name for name in history.failures if name in left),
        expiries=tuple(left.items()),
        trial=trial._replace(length_s=trial.length_s - ran_s) if trial and trial.length_s >= ran_s else None,
    )


def spares(history: NodeHistory, cluster: Cluster, tried: Collection[str]) -> set[str]:
    """Return the waiting nodes that could replace a member, apart from those in ``tried``."""
    if not cluster.can_exclude:
        return set()
    if len(cluster.members) <= cluster.min_nodes:
        # The job cannot shrink, so even a node that was excluded for its failures counts as a spare.
        history = history._replace(failures=())
    unwanted = _unwanted(history, cluster)
    return set(cluster.ready) - {*cluster.members, *tried, *(exclusion.node for exclusion in unwanted)}


def with_failure(
    history: NodeHistory,
    origin: FailureOrigin,
    ran_s: float,
    cluster: Cluster,
    *,
    reason: str = "",
    is_stuck: bool = False,
) -> NodeHistory:
    """Add a failure. With a ``reason``, this one is enough to exclude its node.

    ``is_stuck`` means that the attempt has completed no step, in a job that reports its steps.
    """
    # Either end of a broken link may be faulty, so ``_unwanted`` decides from all links together.
    if origin.links:
        return history._replace(links=(*history.links, *origin.links))
    node = origin.node
    trial = history.trial
    history = history._replace(suspects=(*(name for name in history.suspects if name != node), node))
    # A script that needs hours to fail again, such as by leaking memory, gets a longer trial.
    length_s = max(TRIAL_S_MIN, 2 * ran_s)
    has_rank_moved = trial is not None and (bool(trial.followers) or trial.node != node)
    if trial and trial.rank == origin.rank and has_rank_moved:
        failed_here_last_time = trial.followers[-1:] == (node,)
        history = _with_trial_failure(history, trial._replace(length_s=length_s), node, cluster)
        if failed_here_last_time and is_stuck and spares(history, cluster, tried=()):
            # The trial may just have cleared this node, but staying on it gets the job nowhere (step 5).
            return _with_unwanted(
                history, node, f"rank {trial.rank} keeps failing there, and other nodes may have recovered"
            )
        return history
    if not reason and history.failures.count(node) + 1 < FAILURES_MAX:
        return _with_failure_count(history, node, history.failures.count(node) + 1)
    trial = None if origin.rank is None else Trial(node, origin.rank, length_s)
    return _with_unwanted(history, node, reason or f"{FAILURES_MAX} failures began on it")._replace(
        trial=trial
    )


def cleared(history: NodeHistory, names: Collection[str], cluster: Cluster, reason: str) -> NodeHistory:
    """Forget the failures of some nodes. They remain the last choice among the spares."""
    if blamed := [name for name in names if history.failures.count(name) >= FAILURES_MAX]:
        history = _with_action(history, f"Cleared {_format_nodes(blamed, cluster)}, because {reason}")
    return history._replace(failures=tuple(name for name in history.failures if name not in names))


def place(history: NodeHistory, cluster: Cluster) -> Placement:
    """Return the nodes of the next attempt, leaving out unwanted nodes as long as enough others remain.

    Choose the members, then the spares that never failed, then those whose failure is the oldest.
    """
    unwanted: dict[str, Exclusion] = {}
    if cluster.can_exclude:
        for exclusion in _unwanted(history, cluster):
            if exclusion.node in cluster.ready:
                unwanted.setdefault(exclusion.node, exclusion)
    surplus = max(0, len(cluster.ready) - cluster.min_nodes)
    excluded = tuple(unwanted.values())[:surplus]
    left_out = {exclusion.node for exclusion in excluded}
    members = set(cluster.members)
    recency = _recency(history)
    wanted = [name for name in cluster.ready if name not in left_out]
    wanted.sort(key=lambda name: -1 if name in members else recency.get(name, 0))
    nodes = tuple(wanted[: cluster.max_nodes])

    for text in _describe(history.excluded, excluded, nodes, cluster):
        history = _with_action(history, text)
    # Forget the nodes that are gone, and the links and drains that this placement has had to disregard.
    live = cluster.hosts
    outside = cluster.hosts.keys() - set(nodes)
    history = history._replace(
        failures=tuple(name for name in history.failures if name in live),
        links=tuple(link for link in history.links if outside.intersection(link))[-LINKS_MAX:],
        drained=tuple(exclusion for exclusion in history.drained if exclusion.node in outside),
        excluded=excluded,
        expiries=tuple((name, left_s) for name, left_s in history.expiries if name in live),
        suspects=tuple(name for name in history.suspects if name in live),
        reasons=tuple(exclusion for exclusion in history.reasons if exclusion.node in unwanted),
    )
    return Placement(nodes, history)


def _with_trial_failure(history: NodeHistory, trial: Trial, node: str, cluster: Cluster) -> NodeHistory:
    """Handle a failure of the trial's rank after that rank has moved."""
    followers = [name for name in trial.followers if name != node and name in cluster.hosts]
    history = history._replace(trial=trial._replace(followers=(*followers, node)))
    tried = list(dict.fromkeys([trial.node, *followers, node]))
    if spares(history, cluster, tried):
        return _with_unwanted(history, node, f"rank {trial.rank} failed there too")
    return cleared(history, tried, cluster, f"rank {trial.rank} failed on every node that it ran on")


def _with_unwanted(history: NodeHistory, node: str, reason: str) -> NodeHistory:
    """Make a node unwanted, by raising its failure count to the limit."""
    others = [exclusion for exclusion in history.reasons if exclusion.node != node]
    return _with_failure_count(history, node, FAILURES_MAX)._replace(
        reasons=(*others, Exclusion(node, reason))
    )


def _with_failure_count(history: NodeHistory, node: str, count: int) -> NodeHistory:
    failures = [name for name in history.failures if name != node] + [node] * count
    expiries = dict(history.expiries) | {node: EXPIRY_S}
    return history._replace(failures=tuple(failures), expiries=tuple(expiries.items()))


def _recency(history: NodeHistory) -> dict[str, int]:
    """Number the nodes on which a failure has ever begun, from 1 for the oldest failure."""
    return {name: place for place, name in enumerate(history.suspects, 1)}


def _unwanted(history: NodeHistory, cluster: Cluster) -> Iterator[Exclusion]:
    """Yield the unwanted nodes, the most certain first, because there may be too few replacements for all."""
    yield from history.drained
    usable = set(cluster.ready) - {exclusion.node for exclusion in history.drained}
    if links := [link for link in history.links if usable.issuperset(link)]:
        # In a tie, choose a node that is out already, then one with failures, then the highest rank.
        order = sorted(cluster.members, key=history.failures.count) + sorted(usable - set(cluster.members))
        # The cover is the smallest set of nodes that includes one end of every broken link.
        for name in smallest_cover(links, order):
            peers = {a if b == name else b for a, b in links if name in (a, b)}
            yield Exclusion(name, clipped(f"it cannot exchange data with {_format_nodes(peers, cluster)}"))
    reasons = dict(history.reasons)
    for name, count in reversed(Counter(history.failures).items()):  # the latest failure first
        if count >= FAILURES_MAX:
            yield Exclusion(name, reasons.get(name, f"{FAILURES_MAX} failures began on it"))


def _describe(
    before: Sequence[Exclusion], excluded: Sequence[Exclusion], nodes: Sequence[str], cluster: Cluster
) -> Iterator[str]:
    """Yield a sentence for each node that is replaced, dropped or taken back."""
    members = set(cluster.members)
    joined = [name for name in nodes if name not in members]
    returned = [exclusion.node for exclusion in before if exclusion.node in joined]
    for name, reason in excluded:
        if name in members and joined:
            spare = _format_nodes([joined.pop(0)], cluster)
            yield f"Replaced {_format_nodes([name], cluster)} with {spare}, because {reason}"
        elif name in members:
            yield f"Continued without {_format_nodes([name], cluster)}, because {reason}"
    for name in returned:
        yield f"Took {_format_nodes([name], cluster)} back into the job"


def _format_nodes(names: Collection[str], cluster: Cluster) -> str:
    """Format nodes for a message. Each is called by its host, unless other nodes run there too."""
    hosts = cluster.hosts
    counts = Counter(cluster.hosts.values())
    return join_names(sorted(hosts[name] if counts[hosts.get(name, "")] == 1 else name for name in names))


def _with_action(history: NodeHistory, text: str) -> NodeHistory:
    """Add a numbered sentence to the decisions that the launchers print."""
    last_number = 0
    if history.actions:
        last_number, _ = history.actions[-1]
    actions = (*history.actions, (last_number + 1, clipped(text)))
    return history._replace(actions=actions[-ACTIONS_MAX:])
