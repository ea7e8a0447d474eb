"""Detects replicas whose training state has diverged, by comparing checksums.

Each replica appends its checksum to the ``data`` field of its quorum request. The lighthouse and every
replica then run the same comparison, so they agree on which replicas must heal. Replicas that are behind or
send no checksum are not compared. An earlier release ignores a line that it does not know.

A replica reports a plain checksum, and a weighted one that also tells float64 ``x`` from ``-x``, for example.
Earlier releases know only the plain one, and all members must reach the same conclusion, so the weighted ones
count only in a quorum whose members all send ``WEIGHTED_MARKER``. With two ranks, ``data`` looks like this::

    ...<WEIGHTED_MARKER><weighted sum>...<CHECKSUM_MARKER>heal <plain sum of rank 0> <plain sum of rank 1>

There are two kinds of check:

- A *periodic check* trusts a strict majority. Without a majority, no replica heals.
- A *verification* runs after a replica has healed, in case the script has state that the heal did not copy.
  It trusts the replicas that have gone longest without healing.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

from procguard.wire.messages import Divergence, Participant

CHECKSUM_MARKER = b"\n\x01state "
OUTVOTED_MARKER = b"\n\x06"
"""Sent by a replica that differed from a strict majority, until it heals or its state matches again."""
WEIGHTED_MARKER = b"\n\x07"
"""Sent by a replica that computes weighted checksums. If it reports one, that follows the marker."""
_WEIGHTED_SUM = re.compile(WEIGHTED_MARKER + rb"([0-9a-f]{16})?")
_DIVERGED_LINE = b"diverged"
_CHECKSUM_LINE = re.compile(rb"(heal|tell)((?: [0-9a-f]{16})+)(?: after ([0-9]{1,19}))?")
"""``heals`` ("tell" if False), the plain checksum of each rank, and ``healed_at`` in a verification."""


class StateChecksum(NamedTuple):
    heals: bool
    """Whether the replica should heal if it has diverged. If False, the divergence is only reported."""
    sums: tuple[int, ...]
    """One plain 64-bit checksum per rank of the replica."""
    healed_at: int | None = None
    """The step at which the replica last healed or resumed (0 if never). None in a periodic check."""
    weighted: int | None = None
    """One weighted 64-bit checksum for all ranks of the replica. None from an earlier release."""


DIVERGED = StateChecksum(False, ())
"""Sent in place of a checksum by a replica that still differs after a second heal. It ends the job."""


def append_checksum(text: bytes, reported: StateChecksum | None) -> bytes:
    """Append a checksum line to ``text``, the rest of a quorum request's ``data`` field.

    The weighted checksum is inserted after the ``WEIGHTED_MARKER`` in ``text``, and omitted if there is none.
    """
    if reported is None:
        return text
    if reported == DIVERGED:
        return text + CHECKSUM_MARKER + _DIVERGED_LINE
    if reported.weighted is not None:  # an earlier release would not recognize a longer checksum line
        text = text.replace(WEIGHTED_MARKER, b"%b%016x" % (WEIGHTED_MARKER, reported.weighted), 1)
    sums = " ".join([f"{total:016x}" for total in reported.sums])
    after = "" if reported.healed_at is None else f" after {reported.healed_at}"
    return text + CHECKSUM_MARKER + f"{'heal' if reported.heals else 'tell'} {sums}{after}".encode()


def split_checksum(data: bytes) -> tuple[bytes, StateChecksum | None]:
    """The inverse of ``append_checksum``. Without a valid checksum line, return ``(data, None)``."""
    text, mark, last = data.rpartition(CHECKSUM_MARKER)
    if mark and last == _DIVERGED_LINE:
        return text, DIVERGED
    match = _CHECKSUM_LINE.fullmatch(last) if mark else None
    if match is None:
        return data, None
    sums = tuple([int(digits, 16) for digits in match[2].split()])
    healed_at = None if match[3] is None else int(match[3])
    weighted = None
    found = _WEIGHTED_SUM.search(text)
    if found and found[1]:
        text = text[: found.start(1)] + text[found.end(1) :]
        weighted = int(found[1], 16)
    return text, StateChecksum(match[1] == b"heal", sums, healed_at, weighted)


def all_weigh(participants: Sequence[Participant]) -> bool:
    """Return whether all members of a quorum compute and compare weighted checksums."""
    return all(WEIGHTED_MARKER in participant.data for participant in participants)


def has_diverged(participant: Participant) -> bool:
    return participant.data.endswith(CHECKSUM_MARKER + _DIVERGED_LINE)


def combine_checksums(ranks: Iterable[Participant]) -> StateChecksum | None:
    """Combine the checksums of a replica's ranks, in order. Return None if any rank has none."""
    reported = [split_checksum(rank.data)[1] for rank in ranks]
    if DIVERGED in reported:
        return DIVERGED
    known = [report for report in reported if report is not None]
    if len(known) < len(reported):
        return None
    sums = tuple([checksum for report in known for checksum in report.sums])
    healed_at = max([report.healed_at for report in known if report.healed_at is not None], default=None)
    weighted = None
    if all(report.weighted is not None for report in known):
        hashed = blake2b(repr([report.weighted for report in known]).encode(), digest_size=8)
        weighted = int.from_bytes(hashed.digest(), "big")
    return StateChecksum(all(report.heals for report in known), sums, healed_at, weighted)


def divergence_among(participants: Sequence[Participant]) -> Divergence | None:
    """Return how a quorum's replicas differ, or None if they agree or too few report a checksum."""
    reported = []
    for participant in participants:
        if CHECKSUM_MARKER in participant.data:
            _, checksum = split_checksum(participant.data)
            if checksum is not None:
                reported.append((participant, checksum))
    if len(reported) < 2:
        return None
    # ``committed_in`` is the quorum that committed the step. States from different quorums may rightly
    # differ.
    step, committed_in = max((participant.step, participant.committed_in) for participant in participants)
    compared = {
        participant.replica_id: state
        for participant, state in reported
        if participant.step == step and participant.committed_in == committed_in and state.sums
    }
    if all_weigh(participants):
        compared = {
            name: state._replace(sums=(*state.sums, state.weighted or 0)) for name, state in compared.items()
        }
    if len({state.sums for state in compared.values()}) < 2:
        return None
    trusted = _trusted_replicas(compared)
    untrusted = tuple([name for name in compared if name not in trusted])
    healing = tuple([name for name in untrusted if trusted and compared[name].heals])
    return Divergence(step, odd=untrusted, majority=trusted, healing=healing)


def _trusted_replicas(compared: Mapping[str, StateChecksum]) -> tuple[str, ...]:
    """Return the replicas whose state counts as correct, or none if that cannot be decided."""
    counted = Counter([state.sums for state in compared.values()])
    # Prefer the state that has gone longest without a heal, and among equals the most common one.
    best = min(compared.values(), key=lambda state: (state.healed_at or 0, -counted[state.sums]))
    matching = tuple([name for name, state in compared.items() if state.sums == best.sums])
    if any(state.healed_at is not None for state in compared.values()):
        return matching  # a verification trusts them even as a minority
    return matching if 2 * len(matching) > len(compared) else ()


def is_verification(participants: Sequence[Participant]) -> bool:
    reported = (split_checksum(participant.data)[1] for participant in participants)
    return any(report is not None and report.healed_at is not None for report in reported)


def outvoted_among(participants: Sequence[Participant], divergence: Divergence | None) -> tuple[str, ...]:
    """Return the replicas that differ from a strict majority in ``divergence``, or else did so earlier.

    A healing replica avoids them as its source, so that their state does not spread.
    """
    if divergence is not None and len(divergence.majority) > len(divergence.odd):
        return divergence.odd
    return tuple(
        [participant.replica_id for participant in participants if OUTVOTED_MARKER in participant.data]
    )
