"""Messages with which the lighthouse examines a job that has stopped committing steps.

They are only sent to replicas whose quorum requests carry a ``StepReport``, so earlier releases never see
them. A listener forwards them between the lighthouse and its trainer.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.messages import QuorumId, Text, Token, UInt63

PROBED_MAX = 8


class Diagnose(NamedTuple):
    """Asks one rank to probe its peers. Repeated with the same number until it is answered."""

    number: UInt63
    addresses: Annotated[tuple[Text, ...], Meta(max_length=PROBED_MAX)]
    """Process group handles to connect to. Empty: report the training thread's stack instead."""


class Diagnosis(NamedTuple):
    token: Token
    number: UInt63
    unreachable: Annotated[tuple[Text, ...], Meta(max_length=PROBED_MAX)]
    stack: Text


class Abort(NamedTuple):
    """Frees a rank from a step that cannot complete. Repeated until its replica requests a quorum."""

    quorum_id: QuorumId
    reason: Text
