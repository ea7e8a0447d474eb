"""Encodes the metadata that a replica shares with the other members of its quorum, in ``Participant.data``.

The lighthouse forwards the metadata as opaque bytes. All parts but the first are optional::

    settings | state notes | abstains | wants repeat | nonce | step check marker | state checksum

The settings have one line each. The sender appends ``state_notes`` to them, and ``wire.divergence`` adds the
checksum. Their readers search the raw bytes, so decoding a ``Description`` drops both.

Older releases compare two replicas' metadata line by line. They ignore empty lines, and lines that only one
side has. A new field must therefore go at the end, after 32 newlines. It is then ignored unless the older
peer has at least that many more lines.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from procguard.wire.divergence import OUTVOTED_MARKER, WEIGHTED_MARKER, split_checksum
from procguard.wire.messages import Participant, Quorum

# Markers that introduce the optional fields of ``Description``.
_NONCE = b"\n" * 32 + b"\x02"
_ABSTAINS = b"\n" * 32 + b"\x03"
_WANTS_REPEAT = b"\n" * 32 + b"\x04"
_STATE_NOTES = b"\n" * 31 + b"\x05"  # starts a line, so its separator is the 32nd newline
_STEP_CHECK_MARKER = b"\n"
_FIRST_COMMIT = b"\n\x08"  # one of the state notes
_FIRST_COMMIT_NOTE = re.compile(_FIRST_COMMIT + rb"([0-9a-f]{1,16})")


class Description(NamedTuple):
    """One replica's decoded metadata."""

    lines: Sequence[str]
    """Settings that must match on all replicas, such as the model's parameter shapes."""
    checks_steps: bool = False
    """Whether this replica's all-reduce can verify that all replicas are at the same training step."""
    nonce: str = ""
    """A random input to ``quorum_secret``. Empty unless the lighthouse connection is encrypted."""
    abstains: bool = False
    """Whether this replica asks to leave its gradients out of this step's average."""
    wants_repeat: bool = False
    """Whether this replica asks all replicas to compute the discarded step again."""

    def encode(self) -> bytes:
        data = "\n".join(self.lines).encode()
        if self.abstains:
            data += _ABSTAINS
        if self.wants_repeat:
            data += _WANTS_REPEAT
        if self.nonce:
            data += _NONCE + self.nonce.encode()
        if self.checks_steps:
            data += _STEP_CHECK_MARKER
        return data

    @classmethod
    def from_participant(cls, participant: Participant) -> Description:
        """Decode a member's metadata, by removing the optional fields from its end."""
        rest, _ = split_checksum(participant.data)
        checks_steps = rest.endswith(_STEP_CHECK_MARKER)
        rest = rest.removesuffix(_STEP_CHECK_MARKER)
        rest, _, nonce = rest.partition(_NONCE)
        is_repeat_wanted = rest.endswith(_WANTS_REPEAT)
        rest = rest.removesuffix(_WANTS_REPEAT)
        is_abstaining = rest.endswith(_ABSTAINS)
        rest = rest.removesuffix(_ABSTAINS)
        settings, notes_marker, _ = rest.partition(_STATE_NOTES)
        if notes_marker:
            settings = settings.removesuffix(b"\n")
        lines = settings.decode(errors="replace").split("\n")
        return cls(lines, checks_steps, nonce.decode(errors="replace"), is_abstaining, is_repeat_wanted)


def difference(first: Participant, second: Participant) -> str:
    """Describe the first mismatch between two replicas' ``lines``, or return "". Extra lines are ignored."""
    for ours, theirs in zip(
        Description.from_participant(first).lines, Description.from_participant(second).lines, strict=False
    ):
        if ours and theirs and ours != theirs:
            return f"replica {first.replica_id} trains {ours}, replica {second.replica_id} {theirs}"
    return ""


def size_difference(first: Participant, second: Participant) -> str:
    """Describe a mismatch between two replicas' numbers of ranks, or return ""."""
    if len(first.ranks) == len(second.ranks):
        return ""
    return (
        f"replica {first.replica_id} has {len(first.ranks)} ranks, replica {second.replica_id} has "
        f"{len(second.ranks)}: give all replica groups the same WORLD_SIZE"
    )


def abstains(participant: Participant) -> bool:
    """Return ``Description.abstains`` without decoding the other fields."""
    return _ABSTAINS in participant.data


def wants_repeat(quorum: Quorum) -> bool:
    """Return whether a member has ``Description.wants_repeat``. Such a quorum lasts for one step."""
    # That member requests a one-step quorum, so a quorum that is reused across steps need not be searched.
    is_standing = quorum.formation > 0
    return not is_standing and any(_WANTS_REPEAT in participant.data for participant in quorum.participants)


def all_check_steps(quorum: Quorum) -> bool:
    return all(Description.from_participant(participant).checks_steps for participant in quorum.participants)


def state_notes(
    every: int | None,
    *,
    is_outvoted: bool = False,
    has_checksum: bool = False,
    first_commit: int | None = None,
) -> list[str]:
    """Return the lines about this replica's state, which go at the end of ``Description.lines``.

    Args:
        every: the number of steps between periodic comparisons. None if the backend cannot compare checksums.
        is_outvoted: whether this replica's state is known to differ from the majority's.
        has_checksum: whether the request reports a state checksum.
        first_commit: the ID of the quorum in which this process first committed a step, or 0.
    """
    notes = b"" if every is None else b"%d" % every
    if first_commit is not None:
        notes += b"%b%x" % (_FIRST_COMMIT, first_commit)
    if is_outvoted:
        notes += OUTVOTED_MARKER
    if every is not None or has_checksum:
        # This announces support for the stronger of two checksums. See ``wire.divergence``.
        notes += WEIGHTED_MARKER
    return [(_STATE_NOTES + notes).decode()] if notes else []


def first_commit_of(participant: Participant) -> int | None:
    """Return the ``first_commit`` of a member's ``state_notes``, or None for an earlier release."""
    found = _FIRST_COMMIT_NOTE.search(participant.data)
    return int(found[1], 16) if found else None


def all_compare(quorum: Quorum) -> bool:
    """Return whether all members can compare checksums with each other, and do so at the same steps."""
    periods = set()
    for participant in quorum.participants:
        _, _, notes = participant.data.partition(_STATE_NOTES)
        period, _, _ = notes.partition(b"\n")
        periods.add(period)
    return len(periods) == 1 and b"" not in periods


def quorum_secret(quorum: Quorum, group_rank: int) -> bytes:
    """Derive the key that authenticates the quorum's collectives. Empty if any member sent no nonce."""
    nonces = [Description.from_participant(participant).nonce for participant in quorum.participants]
    if not all(nonces):
        return b""
    return hashlib.sha256(f"{quorum.quorum_id.packed} {group_rank} {' '.join(nonces)}".encode()).digest()
