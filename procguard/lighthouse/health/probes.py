"""Asks ranks to test (*probe*) their network connections to other replicas (*members*).

Like a collective, a probe connects ranks that have the same index in different replicas. A *round* is a set
of probes that are requested together. If a rank does not answer or a member dies, the round is inconclusive,
because partial results could put the blame on the wrong end of a link.

A ``Slot`` is the lighthouse's record of one rank. The rank receives ``Diagnose`` through its listener, and
answers in ``client.membership.diagnosis``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.health.attribution import Link
from procguard.lighthouse.members import Member, Slot
from procguard.wire.diagnosis_messages import PROBE_TARGETS_MAX, Diagnose, Diagnosis
from procguard.wire.snapshot_messages import MemberState

ROUND_TIMEOUT_S = 6.0
_NEIGHBOR_OFFSETS = (1, -1, 2, -2, 3, -3, 4, -4)

RoundCallback = Callable[[frozenset[Link] | None, float], None]
"""Called with the failed links (None if the round was inconclusive) and the current time."""


@dataclass
class _ProbeRound:
    members: set[Member]
    on_done: RoundCallback
    expires_at: float
    pending: dict[Slot, dict[str, str]] = field(default_factory=dict)
    """For each rank that has not answered yet, its probe targets as ``{address: replica ID}``."""
    failed: set[Link] = field(default_factory=set)


def can_probe(member: Member) -> bool:
    """Return whether all ranks have joined, and the member's process group tolerates test connections."""
    report = member.health.report
    return report is not None and report.accepts_probes and member.complete


def ring_pairs(members: Sequence[Member]) -> list[tuple[Member, Member]]:
    """Pair each member with up to four neighbors on each side, treating the list as a ring."""
    pairs = [
        (a, members[(i + step) % len(members)]) for i, a in enumerate(members) for step in _NEIGHBOR_OFFSETS
    ]
    return [(a, b) for a, b in dict.fromkeys(pairs) if a is not b]


def confirmed_failures(failed: frozenset[Link], failed_before: frozenset[Link]) -> frozenset[Link]:
    """Return the links in ``failed`` whose failure is confirmed.

    Ranks do not probe simultaneously, so a brief outage can make a single probe fail. A failure is confirmed
    if the link also failed in the opposite direction, if either end has a failed link to a third replica, or
    if the link is also in ``failed_before``.
    """
    peers: dict[str, set[str]] = defaultdict(set)
    for a, b in failed:
        peers[a].add(b)
        peers[b].add(a)
    return frozenset(
        (a, b)
        for a, b in failed
        if (b, a) in failed or (a, b) in failed_before or len(peers[a]) > 1 or len(peers[b]) > 1
    )


class Probes:
    """The running probe rounds of all jobs."""

    def __init__(self, outbox: Outbox, next_round_id: Callable[[], int]) -> None:
        self._outbox = outbox
        self._next_round_id = next_round_id
        self._rounds: dict[int, _ProbeRound] = {}

    def start(self, pairs: Iterable[tuple[Member, Member]], on_done: RoundCallback, now: float) -> None:
        """Start a round for these (source, target) pairs.

        Pairs that do not support probes are skipped. If none is left, the result is that no link has failed.
        """
        probe_round = _ProbeRound(set(), on_done, now + ROUND_TIMEOUT_S)
        for source, target in pairs:
            if not (can_probe(source) and can_probe(target) and target.health.last_request):
                continue
            probe_round.members |= {source, target}
            # The target's last quorum request has the address (``handle``) of each of its ranks.
            for slot, rank in zip(_ranks(source), target.health.last_request.ranks, strict=False):
                peers = probe_round.pending.setdefault(slot, {})
                if len(peers) < PROBE_TARGETS_MAX:
                    peers[rank.handle] = target.replica_id
        if not probe_round.pending:
            on_done(frozenset(), now)
            return
        number = self._next_round_id()
        self._rounds[number] = probe_round
        self._outbox.counters["data path probes"] += 1
        self._send(number, probe_round)

    def receive(self, slot: Slot, diagnosis: Diagnosis, now: float) -> None:
        probe_round = self._rounds.get(diagnosis.number)
        peers = probe_round.pending.pop(slot, None) if probe_round else None
        if probe_round is None or peers is None:
            return
        probe_round.failed |= {
            (slot.member.replica_id, peers[address]) for address in diagnosis.unreachable if address in peers
        }
        if not probe_round.pending:
            del self._rounds[diagnosis.number]
            # Unlike ``live``, this excludes a suspect member, whose links may have failed because it is dead.
            is_valid = all(member.state is MemberState.ALIVE for member in probe_round.members)
            probe_round.on_done(frozenset(probe_round.failed) if is_valid else None, now)

    def retry_pending(self, now: float) -> None:
        """Resend unanswered probe requests, and end the rounds that have timed out or lost a member."""
        for number, probe_round in list(self._rounds.items()):
            if now < probe_round.expires_at and all(member.live for member in probe_round.members):
                self._send(number, probe_round)
            else:
                del self._rounds[number]
                probe_round.on_done(None, now)

    def _send(self, number: int, probe_round: _ProbeRound) -> None:
        for slot, peers in probe_round.pending.items():
            self._outbox.send(slot.listener_peer, Diagnose(number, tuple(peers)))


def _ranks(member: Member) -> list[Slot]:
    return [slot for _, slot in sorted(member.slots.items())]
