"""Messages that the lighthouse (the quorum server) uses to diagnose live replicas that hold up training.

They are sent only to peers that support them. A replica signals support by including a ``StepReport`` in its
quorum requests. A lighthouse signals support by including a ``Directive`` in its quorums.

A ``token`` field holds the unique ID of the sending process.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.messages import QuorumId, Seconds, Text, Token, UInt63, optional_fields

PROBE_TARGETS_MAX = 8


@optional_fields("mirror_age_s")
class SavedState(NamedTuple):
    """A trainer's latest in-memory snapshot and on-disk checkpoint. A field is None if there is none yet."""

    snapshot_age_s: Seconds | None
    checkpoint_age_s: Seconds | None
    checkpoint_step: UInt63 | None
    is_failing: bool
    """Whether the last save failed or is stalled."""
    mirror_age_s: Seconds | None = None
    """The age of the newest snapshot of which every node's part has a copy on another node."""


@optional_fields("saved")
class Vitals(NamedTuple):
    """A rank's health metrics. Sent with a heartbeat every few seconds, or sooner after a notable change."""

    token: Token
    compute_us: UInt63
    """The median compute time of the rank's recent steps in microseconds, or 0 if unknown."""
    nonfinite_steps: UInt63
    """The number of consecutive steps in which the rank's gradients were dropped due to NaN or Inf."""
    saved: SavedState | None = None


class Diagnose(NamedTuple):
    """Asks a rank to test its connections to peers, or for its stack. It replies with a ``Diagnosis``.

    A connection test is resent with the same ``number`` until the rank replies or the test times out.
    """

    number: UInt63
    addresses: Annotated[tuple[Text, ...], Meta(max_length=PROBE_TARGETS_MAX)]
    """The process group addresses to probe. If empty, the rank reports its training thread's stack."""


class Diagnosis(NamedTuple):
    token: Token
    number: UInt63
    unreachable: Annotated[tuple[Text, ...], Meta(max_length=PROBE_TARGETS_MAX)]
    stack: Text


class Abort(NamedTuple):
    """Tells a rank to abort a step that cannot complete. Resent until its replica requests a new quorum."""

    quorum_id: QuorumId
    reason: Text
