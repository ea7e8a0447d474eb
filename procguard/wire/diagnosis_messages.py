"""Messages with which the lighthouse examines replicas that are alive but are delaying or blocking training.

Peers of earlier releases never receive these messages. A replica shows that it supports them by including a
``StepReport`` in its quorum requests. A lighthouse does so by including a ``Directive`` in its quorums.

A ``token`` field holds the unique ID of the process that sends the message.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.messages import QuorumId, Seconds, Text, Token, UInt63, optional_fields

PROBED_MAX = 8


class SavedState(NamedTuple):
    """The newest snapshot and checkpoint of a trainer with a ``checkpoint_dir``. Absent ones are None."""

    snapshot_age_s: Seconds | None
    checkpoint_age_s: Seconds | None
    checkpoint_step: UInt63 | None
    is_failing: bool
    """The last write failed or is stalled."""


@optional_fields("saved")
class Vitals(NamedTuple):
    """A rank's health metrics. Sent with a heartbeat every few seconds, or sooner after a notable change."""

    token: Token
    compute_us: UInt63
    """Median compute time of the rank's recent steps in microseconds. 0: unknown."""
    nonfinite_steps: UInt63
    """The number of consecutive steps in which the rank's gradients were excluded as non-finite."""
    saved: SavedState | None = None


class Diagnose(NamedTuple):
    """Asks one rank to probe its peers. Resent with the same ``number`` until the rank answers."""

    number: UInt63
    addresses: Annotated[tuple[Text, ...], Meta(max_length=PROBED_MAX)]
    """The process group addresses to probe. If empty, the rank reports its training thread's stack."""


class Diagnosis(NamedTuple):
    token: Token
    number: UInt63
    unreachable: Annotated[tuple[Text, ...], Meta(max_length=PROBED_MAX)]
    stack: Text


class Abort(NamedTuple):
    """Tells a rank to abort a step that cannot complete. Repeated until its replica requests a quorum."""

    quorum_id: QuorumId
    reason: Text
