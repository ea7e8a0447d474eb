"""The messages with which replicas request quorums, and the lighthouse grants or ends them.

A *quorum* is the set of replicas that take a step together. A replica sends a ``QuorumRequest``, and receives
``QuorumWaiting`` until ``QuorumFormed`` arrives. An *observer* is a starting replica that only fetches the
training state, without taking a step. The package's docstring defines the other terms.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages.fields import (
    NAMES_SHOWN_MAX,
    Incarnation,
    Name,
    Opaque,
    QuorumId,
    Seconds,
    Text,
    Token,
    UInt63,
    optional_fields,
)
from procguard.wire.messages.membership import (
    QuorumClaim,
    StopScope,
)

BROKEN_QUORUM_MULTIPLIER = (1 << 32) + 1
"""Packs two counters into the single field ``Participant.commit_failures``.

The field holds ``failed_commits + broken_quorums * BROKEN_QUORUM_MULTIPLIER``. A quorum is *broken* if it is
invalidated before its step begins. If the field is nonzero, the next quorum gets a new ID. A broken quorum
also makes the replica heal from a different peer, as a failed commit does. Unlike a failed commit, a broken
quorum does not count as a lost step.
"""
STOP_DEADLINE_S = 5.0
"""How long a stopping replica waits for its peers. Well below the 30 s grace period of many schedulers."""


class Rank(NamedTuple):
    """The connection details of one rank of a replica group, as listed in a quorum."""

    handle: Text
    """The address at which peers connect to the rank's process group."""
    checkpoint_metadata: Text
    """The address from which a healing peer fetches the rank's state."""


class Failure(IntEnum):
    """Why a step failed on one rank. Greater values are more specific about the cause."""

    NONE = 0
    PEER = 1
    """A collective failed or was aborted."""
    TIMEOUT = 2
    """A peer did not arrive in time."""
    HEAL = 3
    """The training state could not be fetched from a peer."""
    LOCAL = 4
    """The training loop reported an error."""


@optional_fields("serves_observers", "observes", "waited_s", "had_wrong_result")
class StepReport(NamedTuple):
    """A replica's report about its last step, sent with its next quorum request."""

    accepts_probes: bool = False
    """Whether peers may open TCP connections to ``Rank.handle`` to test the network."""
    quorum: UInt63 = 0
    """The step's ``QuorumId.packed``. 0 before the first step, or if ``Quorum.is_trial`` was true."""
    failure: Failure = Failure.NONE
    error: Text = ""
    silent_peers: tuple[Name, ...] = ()
    """The first few replicas that did not respond while the process group was connecting."""
    compute_s: Seconds = 0.0
    """The step's duration, excluding waits and pauses."""
    timeout_s: Seconds = 0.0
    nonfinite_steps: UInt63 = 0
    """The number of consecutive steps in which the replica's gradients were dropped due to NaN or Inf."""
    has_healed: bool = False
    batch: UInt63 | None = None
    """The job-wide index of the failed step's batch. None if the step succeeded or the batch is unknown."""
    samples: Text = ""
    """The first sample indices of the batch, for display. Set only if ``failure`` is ``LOCAL``."""
    serves_observers: bool = False
    """Whether the replica can send its training state to observers."""
    observes: bool = False
    """Whether the replica is an observer."""
    waited_s: Seconds = 0.0
    """The time that the step spent waiting in collectives. Set only for a failed step."""
    had_wrong_result: bool = False
    """Whether the step was a repeat, which showed that the replica had computed wrong gradients."""


@optional_fields("can_stand", "stops", "stop_reason", "report")
class Participant(NamedTuple):
    """A member's quorum request, and its entry in the resulting quorum."""

    replica_id: Name
    incarnation: Incarnation
    round: UInt63
    """Makes the request idempotent: a retry with the same number gets the same reply."""
    step: UInt63
    committed_in: UInt63
    """The ``QuorumId.packed`` of the quorum that committed ``step``, or 0 before the first commit."""
    world_size: UInt63
    address: Text
    """The replica's host. A torchft ``LighthouseClient`` sends a manager address instead."""
    shrink_only: bool
    """Whether the member requests that the quorum admit no new replicas."""
    commit_failures: UInt63
    """The member's consecutive failed steps. See ``BROKEN_QUORUM_MULTIPLIER``."""
    data: Opaque
    """An opaque payload for the other members, such as a description of the replica's model and dataset."""
    ranks: tuple[Rank, ...]
    can_stand: bool = False
    """Whether the member can be part of a standing quorum, which is reused for many steps."""
    stops: StopScope = StopScope.NONE
    stop_reason: Text = ""
    report: StepReport | None = None
    """None in the entries of a ``Quorum``. Also None if the member runs an earlier release."""

    @property
    def gave_up_step(self) -> bool:
        """Whether the member began a step in its last quorum and did not commit it."""
        return 0 < self.commit_failures < BROKEN_QUORUM_MULTIPLIER

    def stop_deadline(self, now: float) -> float:
        """Return the time at which a stopping replica gives up on this quorum request."""
        # The time already spent waiting for peers in the failed step counts toward the deadline.
        return now + max(0.0, STOP_DEADLINE_S - (self.report.waited_s if self.report else 0.0))


class QuorumRequest(NamedTuple):
    token: Token
    ttl_s: Seconds
    """How long the request stays valid. Send 0 to withdraw it."""
    participant: Participant


class AnswerWanted(NamedTuple):
    """From a restarted group server: asks the lighthouse to resend its reply to quorum request ``round``."""

    token: Token
    incarnation: Incarnation
    round: UInt63


SUSPECT_BATCH_FAILURES_MIN = 5
"""A batch that fails this many times is reported as possibly bad, even without conclusive evidence."""


class BadBatch(NamedTuple):
    """A batch that is known or suspected to make a step fail on any replica that processes it."""

    number: UInt63
    text: Text
    is_certain: bool
    """True if the failures were traced to this batch. False if the batch is only suspected."""


@optional_fields("loss", "observers")
class Directive(NamedTuple):
    """Instructions that the lighthouse attaches to a quorum, for replicas that send a ``StepReport``."""

    quarantine: Text = ""
    """Why the quorum's only member is quarantined, or empty if it is not."""
    must_exit: bool = False
    """Whether the quarantined replica must exit, because it will not be readmitted."""
    batch_shift: UInt63 = 0
    """Rotates the batches among the replicas on a retry, to distinguish a bad batch from a bad replica."""
    bad_batches: tuple[BadBatch, ...] = ()
    lost_step: UInt63 = 0
    """The highest step that the job had reached, if this quorum starts from an earlier step. Otherwise 0.

    If ``is_late`` is set, this is the step at which the job ended.
    """
    is_late: bool = False
    """Whether this quorum's members joined after the job had already ended. If so, they must not train."""
    loss: Text = ""
    """A message about lost training progress (not a loss value), for a quorum that rolls training back.

    If ``is_late`` is set, the message describes how the job ended instead.
    """
    observers: tuple[Name, ...] = ()
    """If not empty, the quorum runs no step, and only sends the training state to these observers."""


@optional_fields("formation", "lease_s", "directive")
class Quorum(NamedTuple):
    quorum_id: QuorumId
    job_id: Name
    participants: tuple[Participant, ...]
    """Sorted by replica_id; the index is the replica rank."""
    formation: UInt63 = 0
    """The sequence number of a standing quorum, or 0 if the quorum is valid for only one step.

    Unlike ``quorum_id``, it increases even if the same members form a quorum again.
    """
    lease_s: Seconds = 0.0
    """The value of ``Settings.standing_lease_s`` for this quorum, even if the setting changes later."""
    directive: Directive | None = None

    @property
    def is_trial(self) -> bool:
        """Whether this quorum commits no step.

        There are two kinds: a trial run of a quarantined replica, and a quorum that only sends the training
        state to observers.
        """
        return self.directive is not None and bool(self.directive.quarantine or self.directive.observers)

    @property
    def claim(self) -> QuorumClaim:
        members = tuple([(p.replica_id, p.incarnation) for p in self.participants])
        return QuorumClaim(self.quorum_id, members, self.formation, self.lease_s)


class Regroup(NamedTuple):
    """Tells the members of a standing quorum to request a new quorum once they reach step ``at_step``.

    ``formation`` is the standing quorum's sequence number. A member that is still in an older standing quorum
    must request a new quorum immediately.
    """

    quorum_id: QuorumId
    formation: UInt63
    at_step: UInt63
    is_over: bool
    """Whether the standing quorum is already over, for example because a member has requested a new quorum.

    If so, the remaining members can abandon their current step.
    """

    @property
    def order(self) -> tuple[int, int]:
        """A sort key that is greater for a later standing quorum."""
        return self.quorum_id.epoch, self.formation


class QuorumFormed(NamedTuple):
    epoch: UInt63
    quorum: Quorum


class Reason(IntEnum):
    """Why there is no quorum yet."""

    NOBODY_ASKED = 0
    """No eligible replica has requested a quorum."""
    TOO_FEW_REPLICAS = 1
    """Fewer than ``min_replicas`` replicas are ready, or the only up-to-date replica is not ready."""
    NO_MAJORITY = 2
    """The requesting replicas are not a majority of the live replicas."""
    PREVIOUS_MEMBERS_MISSING = 3
    """Some members of the last quorum have not requested a new one yet."""
    MEMBERS_MISSING = 4
    """Enough replicas have requested a quorum, but the lighthouse still waits for other replicas."""
    SETTLING = 5
    """The lighthouse has restarted, and is waiting for its members to reconnect."""
    QUORUM_STANDS = 6
    """The members of the last quorum are still training in it and have not requested a new one."""


_REASON_DESCRIPTIONS = {
    Reason.NOBODY_ASKED: "no replica has requested a quorum",
    Reason.TOO_FEW_REPLICAS: "too few replicas are ready",
    Reason.NO_MAJORITY: "the requesting replicas are not a majority",
    Reason.PREVIOUS_MEMBERS_MISSING: "members of the last quorum have not sent a request yet",
    Reason.MEMBERS_MISSING: "live replicas have not sent a request yet",
    Reason.SETTLING: "the lighthouse restarted and is waiting for its members to reconnect",
    Reason.QUORUM_STANDS: "the current quorum admits new replicas at the next step boundary",
}


class QuorumWaiting(NamedTuple):
    """No quorum yet: ``have`` of ``need`` members are ready, and ``missing`` names some of the others."""

    reason: Reason
    have: UInt63
    need: UInt63
    missing: tuple[Name, ...]

    def __str__(self) -> str:
        replicas = "replica" if len(self.missing) == 1 else "replicas"
        missing = f"; missing: {replicas} {', '.join(self.missing)}" if self.missing else ""
        return f"{_REASON_DESCRIPTIONS[self.reason]}, {self.have} of {self.need}{missing}"


class Excluded(NamedTuple):
    """Tells a member that a newer quorum has formed, or is forming, without it.

    It is sent only if the member has no pending quorum request.
    """

    token: Token
    quorum_id: QuorumId


class Divergence(NamedTuple):
    """Replicas whose states should be identical after this step, but differ."""

    step: UInt63
    odd: tuple[Name, ...]
    """The replicas that differ from the majority, or all compared replicas if there is no majority."""
    majority: tuple[Name, ...]
    """The replicas whose state is taken to be correct. Empty if that cannot be determined."""
    healing: tuple[Name, ...]
    """The replicas in ``odd`` that load the majority's state."""

    def __str__(self) -> str:
        odd = _format_names(self.odd)
        when = f"after step {self.step}"
        if not self.majority:
            return f"the states of {odd} differ {when}; there is no majority, so no replica is healed"
        healing_note = f"; {_format_names(self.healing)} will heal" if self.healing else ""
        return f"the state of {odd} differs from that of {_format_names(self.majority)} {when}{healing_note}"


def _format_names(names: tuple[str, ...]) -> str:
    if len(names) > NAMES_SHOWN_MAX:
        names = (*names[: NAMES_SHOWN_MAX - 1], f"{len(names) - NAMES_SHOWN_MAX + 1} more")
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
