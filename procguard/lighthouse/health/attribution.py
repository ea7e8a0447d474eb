"""Finds the smallest set of replicas to blame for a failed training step.

One fault makes the step fail on every replica, so most error reports describe a symptom, not the cause. The
evidence is therefore ranked, from strongest to weakest:

1. A replica reported a local error.
2. A test connection (a *probe*) between two replicas failed.
3. A replica was still computing when its peers timed out.
4. A replica did not respond to a peer.
5. A replica failed to *heal*, that is, to load the training state from a peer.

The other kinds of ``Fault`` need several steps to show. ``review`` assigns ``NONFINITE`` and
``WRONG_RESULTS``, and ``outliers`` assigns ``STRAGGLER``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from itertools import combinations
from typing import NamedTuple

from procguard.system.text import format_duration, join_names
from procguard.wire.messages import NAMES_SHOWN_MAX, Failure, StepReport

LATE_TIMEOUT_FRACTION = 0.75
"""A replica is late if it keeps a peer waiting for more than this fraction of the peer's timeout."""
EXACT_COVER_MAX = 12
"""Above this many replicas, ``smallest_cover`` uses a greedy approximation instead of exhaustive search."""

Link = tuple[str, str]
"""A replica, and a peer that it could not reach."""


class Fault(Enum):
    ERROR = auto()
    """The replica's training loop reported an error."""
    UNREACHABLE = auto()
    """The replica cannot exchange data with one or more peers."""
    LATE = auto()
    """The replica computes for so long that its peers time out, and the step fails."""
    CANNOT_HEAL = auto()
    NONFINITE = auto()
    """The replica's gradients contained NaN or infinity in consecutive steps."""
    WRONG_RESULTS = auto()
    """Repeats of several steps showed that the replica had computed wrong, but finite, gradients."""
    STRAGGLER = auto()
    """Steps commit, but the replica is persistently slower than the median replica."""


class Blame(NamedTuple):
    """The fault attributed to one replica."""

    fault: Fault
    reason: str
    peers: tuple[str, ...] = ()
    """The peers with which the replica could not exchange data."""
    compute_limit_s: float | None = None
    """For a slow replica, the compute time per step that it must get below to count as recovered."""
    is_confirmed: bool = False
    """Whether a probe confirmed the fault. If so, one failed step is enough to quarantine the replica."""


def attribute(
    reports: Mapping[str, StepReport],
    replicas: Sequence[str],
    failed_probes: Collection[Link] = (),
    up_to_date: Collection[str] = (),
) -> dict[str, Blame]:
    """Return the replicas that caused a step to fail, or an empty dict if the evidence is inconclusive.

    Args:
        reports: each replica's report on the step. Replicas on older ProcGuard releases send none.
        replicas: all replicas that ran the step. In a tie, those later in this list are blamed.
        up_to_date: replicas that have the latest training state. A network failure is never blamed on all of
            them, because evicting them all would lose that state.
    """
    errors = {name: report.error for name, report in reports.items() if report.failure is Failure.LOCAL}
    if errors:
        # An error on all replicas does not single out any of them.
        if len(errors) == len(reports):
            return {}
        return {name: Blame(Fault.ERROR, f"its steps fail with {error}") for name, error in errors.items()}
    silent = [(name, peer) for name, report in reports.items() for peer in report.silent_peers]
    silent = [(name, peer) for name, peer in silent if peer != name and peer in replicas]
    # Sort the unresponsive replicas last, so that a tie blames them and not those that reported them.
    named_as_silent = {peer for _, peer in silent}
    blamed = (
        _blame_unreachable(failed_probes, replicas, up_to_date, is_confirmed=True)
        or blame_late(reports)
        or _blame_unreachable(
            silent, sorted(replicas, key=named_as_silent.__contains__), up_to_date, is_confirmed=False
        )
        or _blame_failed_heals(reports)
    )
    # Evidence against a majority counts as inconclusive.
    return blamed if 2 * len(blamed) <= len(replicas) else {}


def _blame_unreachable(
    links: Collection[Link], replicas: Sequence[str], up_to_date: Collection[str], *, is_confirmed: bool
) -> dict[str, Blame]:
    def spares_up_to_date_replica(names: Collection[str]) -> bool:
        return not up_to_date or any(name not in names for name in up_to_date)

    blamed = {}
    for name in smallest_cover(links, replicas, spares_up_to_date_replica):
        peers = tuple(sorted({a if b == name else b for a, b in links if name in (a, b)}))
        reason = f"it cannot exchange data with {format_replicas(peers)}"
        blamed[name] = Blame(Fault.UNREACHABLE, reason, peers, is_confirmed=is_confirmed)
    return blamed


def blame_late(reports: Mapping[str, StepReport]) -> dict[str, Blame]:
    """Return the replicas that were still computing when a peer timed out."""
    waiters = [report for report in reports.values() if report.failure is Failure.TIMEOUT]
    if not waiters:
        return {}
    # This replica's timeout expired first, measured from the start of the step.
    first = min(waiters, key=lambda report: report.compute_s + report.timeout_s)
    limit_s = first.compute_s + LATE_TIMEOUT_FRACTION * first.timeout_s
    return {
        name: Blame(
            Fault.LATE,
            f"it computes for {format_duration(report.compute_s)} per step, so its peers time out after "
            f"{format_duration(first.timeout_s)}",
            compute_limit_s=limit_s,
        )
        for name, report in reports.items()
        if report.compute_s > limit_s
    }


def _blame_failed_heals(reports: Mapping[str, StepReport]) -> dict[str, Blame]:
    return {
        name: Blame(Fault.CANNOT_HEAL, f"it cannot heal: {report.error}")
        for name, report in reports.items()
        if report.failure is Failure.HEAL
    }


def smallest_cover(
    links: Collection[Link],
    order: Sequence[str],
    is_allowed: Callable[[Collection[str]], bool] = lambda names: True,
) -> tuple[str, ...]:
    """Return a minimum vertex cover of ``links`` that satisfies ``is_allowed``.

    Links are treated as undirected, because a collective needs both directions. In a tie, replicas that come
    later in ``order`` are chosen.
    """
    edges = {frozenset(link) for link in links}
    involved = {name for edge in edges for name in edge}
    names = [name for name in reversed(order) if name in involved]
    if len(names) > EXACT_COVER_MAX:
        cover = _greedy_cover(edges, names)
        return cover if is_allowed(cover) else ()
    for size in range(1, len(names)):
        for cover in combinations(names, size):
            if all(not edge.isdisjoint(cover) for edge in edges) and is_allowed(cover):
                return cover
    return ()


def _greedy_cover(edges: set[frozenset[str]], names: Sequence[str]) -> tuple[str, ...]:
    neighbors: dict[str, set[str]] = {name: set() for name in names}
    for edge in edges:
        for name in edge:
            neighbors[name] |= edge - {name}
    degrees = Counter({name: len(peers) for name, peers in neighbors.items()})
    cover = []
    while degrees:
        name, degree = degrees.most_common(1)[0]
        if not degree:
            break
        cover.append(name)
        del degrees[name]
        degrees.subtract([peer for peer in neighbors[name] if peer in degrees])
    return tuple(cover)


def format_replicas(names: Sequence[str]) -> str:
    """Format names as ``replica a`` or ``replicas a, b``, truncating long lists."""
    return f"replica{'s' if len(names) > 1 else ''} {join_names(names, NAMES_SHOWN_MAX)}"
