"""A write-ahead log of the group server's latest decisions, which outlives the server.

The *group server* merges the quorum requests and commit votes of one replica's ranks. It decides both once
per *round*, which is one attempt at a training step.

A server can be killed after its reply has reached only some ranks. Those ranks may then wait for the others
in a collective, where they send nothing from which the next server could learn the decision.
"""

from __future__ import annotations

from typing import Protocol

from procguard.wire.group_messages import CommitDecision, GroupReusesQuorum, GroupWithdrew
from procguard.wire.messages import Incarnation, Participant, StopScope

_COMMIT, _QUORUM = range(2)
_OUTCOMES = 4
"""An entry is ``round * _OUTCOMES + outcome``. It is one word, so that a kill cannot tear it.

The outcome of a vote is 1 to commit and 0 to discard. That of a quorum request is the ``StopScope`` with
which it was withdrawn, or ``StopScope.NONE`` if the last quorum is reused.
"""


class Words(Protocol):
    """Two 64-bit words that are initially 0."""

    def __getitem__(self, index: int, /) -> int: ...

    def __setitem__(self, index: int, value: int, /) -> None: ...


class DecisionLog:
    """The last commit decision, and the last reply to a quorum request that the lighthouse did not supply.

    Args:
        words: memory that all servers of this group share. Default: private memory.
    """

    def __init__(self, words: Words | None = None) -> None:
        self._words: Words = [0, 0] if words is None else words

    def record(self, decision: CommitDecision | GroupReusesQuorum | GroupWithdrew) -> None:
        """Store a decision. Call this before sending it to any rank."""
        if isinstance(decision, CommitDecision):
            index = _COMMIT
            outcome = int(decision.commits)
        else:
            index = _QUORUM
            outcome = decision.stops if isinstance(decision, GroupWithdrew) else StopScope.NONE
        # During a handover, the outgoing server may still be handling an earlier round.
        if decision.round > self._words[index] // _OUTCOMES:
            self._words[index] = decision.round * _OUTCOMES + outcome

    def commit_decision(self, incarnation: Incarnation) -> CommitDecision | None:
        round_number, commits = divmod(self._words[_COMMIT], _OUTCOMES)
        return CommitDecision(incarnation, round_number, bool(commits)) if round_number else None

    def reply_to(self, request: Participant) -> GroupReusesQuorum | GroupWithdrew | None:
        """Return the recorded reply for the request's round. A stop's reason is taken from the request."""
        round_number, stops = divmod(self._words[_QUORUM], _OUTCOMES)
        if not round_number or round_number != request.round:
            return None
        if stops:
            return GroupWithdrew(round_number, StopScope(stops), request.stop_reason)
        return GroupReusesQuorum(round_number)
