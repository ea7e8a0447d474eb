"""The server that merges the quorum requests and commit votes of the ranks in one replica group.

The lighthouse sees a replica group as a single member, so the server sends it one request for all ranks. A
*round* is one attempt at a training step: each rank requests a quorum, and later votes on whether to commit.
A request can propose reusing the previous round's quorum. If all ranks propose the same quorum, the server
approves without contacting the lighthouse. If a rank skips the vote, the step fails.

The server is a state machine without I/O. It runs in rank 0's *listener* (monitor process) and loses its
state if the listener restarts. The ranks then resend their messages to the new server, which recovers as
follows:

- *Quorum.* Some ranks may already have the quorum and will not request it again. Instead of waiting for them,
  the server sends the lighthouse an ``AnswerWanted`` message, which means "resend your last quorum".
- *Vote, reuse and withdrawal.* The server makes these decisions itself, and repeats them from the
  ``DecisionLog``. The ranks' messages also carry the last commit decision and the last reuse that they
  received, for systems on which the servers cannot share memory.

An *incarnation* is one period of membership at the lighthouse. After an eviction, the ranks finish the vote
in progress and rejoin with a higher incarnation. The next quorum is requested once all of them have rejoined.

During a graceful stop, the server waits only a few seconds for a quorum. It then withdraws the request and
tells the ranks to stop.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from procguard.client.group.decisions import DecisionLog
from procguard.client.membership.requests import RETRY_DELAY_MAX_S, WITHDRAWAL_TIMEOUT_S
from procguard.client.membership.session import RetryTimer
from procguard.wire.divergence import append_checksum, combine_checksums, split_checksum
from procguard.wire.group_messages import (
    CommitDecision,
    FromRank,
    FromServer,
    GroupFormed,
    GroupReusesQuorum,
    GroupWaiting,
    GroupWithdrew,
    RankRequest,
    Vote,
)
from procguard.wire.messages import (
    AnswerWanted,
    Drain,
    Incarnation,
    Participant,
    QuorumFormed,
    QuorumRequest,
    QuorumWaiting,
    StepReport,
    StopScope,
)
from procguard.wire.protocol import Message


class Answer(NamedTuple):
    """A message to send to ranks. ``peers`` holds their connection IDs."""

    peers: tuple[bytes, ...]
    message: FromServer


class Request(NamedTuple):
    """A message to send to the lighthouse."""

    message: QuorumRequest | AnswerWanted


Effect = Answer | Request
_QuorumReply = GroupFormed | GroupReusesQuorum | GroupWithdrew


class _PendingRequest(NamedTuple):
    peer: bytes
    request: RankRequest
    expires_at: float


class GroupCore:
    """The server's state machine. Its handlers return the messages that the caller must send.

    Args:
        token: the ID that identifies rank 0's process to the lighthouse.
        size: the number of ranks in the group.
        decisions: shared with the group's previous and later servers.
    """

    def __init__(
        self, token: bytes, incarnation: Incarnation, size: int, decisions: DecisionLog | None = None
    ) -> None:
        self._decisions = decisions or DecisionLog()
        self._token = token
        self._first_incarnation = incarnation
        self._incarnation = incarnation
        self._size = size
        self._pending: dict[int, _PendingRequest] = {}
        self._last_reply: _QuorumReply | None = None
        self._votes: dict[int, tuple[bytes, bool]] = {}
        self._vote_round = 0
        self._commit_decision: CommitDecision | None = None
        self._wait_reason: QuorumWaiting | None = None
        self._stop_request = StopScope.NONE, ""
        """The scope and reason of a graceful stop that an operator requested during the wait for a quorum."""
        self._withdraw_at = inf
        self._retry = RetryTimer(RETRY_DELAY_MAX_S)
        self._effects: list[Effect] = []

    def rejoined(self, incarnation: Incarnation) -> None:
        """Record the incarnation with which rank 0 has rejoined the lighthouse."""
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._wait_reason = None

    def receive_from_rank(self, peer: bytes, message: FromRank, now: float) -> tuple[Effect, ...]:
        """Handle a rank's message, which arrived on the connection ``peer``.

        A message is ignored if its incarnation is lower than the one with which this server started.
        """
        if message.group_rank < self._size:
            if isinstance(message, Vote):
                if message.incarnation >= self._first_incarnation:
                    # Recover a previous server's decision. The log ignores a round that is not newer,
                    # including 0.
                    self._decisions.record(GroupReusesQuorum(message.reused_round))
                    self._vote(peer, message)
            elif (
                message.participant.incarnation >= self._first_incarnation
                and len(message.participant.ranks) == 1
            ):
                self._decisions.record(GroupReusesQuorum(message.reused_round))
                self._handle_request(peer, message, now)
        return self._flush()

    def receive(self, message: Message, now: float) -> tuple[Effect, ...]:
        """Handle a message from the lighthouse."""
        if isinstance(message, QuorumFormed):
            self._forward_quorum(message)
        elif isinstance(message, QuorumWaiting) and self._all_ranks_waiting():
            self._wait_reason = message
            self._send_wait_reason()
        elif (
            isinstance(message, Drain)
            and message.incarnation == self._incarnation
            and self._all_ranks_waiting()
        ):
            self._stop_request = message.scope, message.reason
        return self._flush()

    def time_passed(self, now: float) -> tuple[Effect, ...]:
        """Retry unanswered requests to the lighthouse, and tell waiting ranks why there is no quorum yet."""
        if now >= self._retry.due_at:
            self._pending = {rank: entry for rank, entry in self._pending.items() if entry.expires_at > now}
            self._request_quorum(now)
            self._send_wait_reason()
        return self._flush()

    def next_deadline(self) -> float:
        """Return the time at which to call ``time_passed``."""
        return self._retry.due_at

    # --- quorum

    def _handle_request(self, peer: bytes, request: RankRequest, now: float) -> None:
        round_number = request.participant.round
        self._adopt_decision(request.last)
        self._fail_undecided_round(round_number)
        # A rank that has missed the last reply gets it again, unless it knows of a newer lighthouse.
        formed = self._last_reply
        if formed is not None and round_number <= formed.round:
            if round_number == formed.round and (
                not isinstance(formed, GroupFormed) or formed.epoch >= request.epoch
            ):
                self._effects.append(Answer((peer,), formed))
            return
        if (recorded := self._decisions.reply_to(request.participant)) is not None:
            self._effects.append(Answer((peer,), recorded))
            return
        known = self._pending.get(request.group_rank)
        repeated = known is not None and known.request.participant == request.participant
        self._pending[request.group_rank] = _PendingRequest(peer, request, now + request.ttl_s)
        if not repeated:
            self._retry.reset_delay()
            self._request_quorum(now)

    def _newest_requests(self) -> dict[int, _PendingRequest]:
        newest = max([entry.request.participant.round for entry in self._pending.values()], default=0)
        return {
            rank: entry for rank, entry in self._pending.items() if entry.request.participant.round == newest
        }

    def _all_ranks_waiting(self) -> bool:
        return len(self._newest_requests()) == self._size

    def _request_quorum(self, now: float) -> None:
        """If all ranks are waiting for a quorum, request one from the lighthouse.

        If only some ranks are waiting just after a server restart, the other ranks may have received the
        quorum from the previous server. In that case, ask the lighthouse to resend that quorum.
        """
        if not self._all_ranks_waiting():
            self._withdraw_at = inf
        if not self._pending:
            self._retry.due_at = inf
            return
        waiting = self._newest_requests()
        if self._all_ranks_waiting():
            last_quorums = {entry.request.cached_quorum for entry in waiting.values()}
            if len(last_quorums) == 1 and None not in last_quorums:
                self._answer(GroupReusesQuorum(self._round_of(waiting)), waiting)
                return
            ttl_s = max(entry.expires_at for entry in waiting.values()) - now
            ranks = [waiting[rank].request.participant for rank in sorted(waiting)]
            merged = merge_requests(ranks)
            # The widest stop scope wins, whether a rank or an operator has requested it.
            stops, reason = max((merged.stops, merged.stop_reason), self._stop_request)
            # Withdraw the request only if all ranks are at the same step. After a withdrawal, the ranks
            # usually save a checkpoint, which must be consistent.
            if stops and len({(rank.step, rank.committed_in) for rank in ranks}) == 1:
                self._withdraw_at = min(self._withdraw_at, merged.stop_deadline(now))
            if now >= self._withdraw_at + WITHDRAWAL_TIMEOUT_S:
                self._answer(GroupWithdrew(merged.round, stops, reason), waiting)
                return
            # Withdraw the request by resending it with an immediate expiry. If a quorum formed before the
            # withdrawal arrives, the lighthouse still replies with that quorum.
            if now >= self._withdraw_at:
                ttl_s = 0.0
                merged = merged._replace(stops=stops, stop_reason=reason)
            # After an eviction, hold the request until all ranks have rejoined.
            if all(rank.incarnation == self._incarnation for rank in ranks):
                self._effects.append(Request(QuorumRequest(self._token, max(0.0, ttl_s), merged)))
        elif self._last_reply is None:
            rounds = {entry.request.participant.round for entry in self._pending.values()}
            for round_number in sorted(rounds):
                self._effects.append(Request(AnswerWanted(self._token, self._incarnation, round_number)))
        self._retry.schedule(now)

    def _forward_quorum(self, formed: QuorumFormed) -> None:
        """Forward a quorum to the ranks that requested it. Other ranks may already be in a later round."""
        participants = formed.quorum.participants
        rounds = {p.round for p in participants if p.incarnation == self._incarnation}
        answered = {
            rank: entry for rank, entry in self._pending.items() if entry.request.participant.round in rounds
        }
        # A lower epoch than a rank has seen marks a late reply from an earlier lighthouse.
        if not answered or formed.epoch < max(entry.request.epoch for entry in answered.values()):
            return
        self._answer(GroupFormed(formed.epoch, self._round_of(answered), formed.quorum), answered)

    def _round_of(self, waiting: dict[int, _PendingRequest]) -> int:
        return next(iter(waiting.values())).request.participant.round

    def _answer(self, formed: _QuorumReply, answered: dict[int, _PendingRequest]) -> None:
        round_number = formed.round
        self._last_reply = formed
        # A quorum needs no log entry, because the lighthouse can resend it.
        if not isinstance(formed, GroupFormed):
            self._decisions.record(formed)
        self._effects.append(Answer(tuple([entry.peer for entry in answered.values()]), formed))
        self._pending = {
            rank: entry
            for rank, entry in self._pending.items()
            if entry.request.participant.round > round_number
        }
        self._wait_reason = None
        self._stop_request = (StopScope.NONE, "")
        self._withdraw_at = inf
        if not self._pending:
            self._retry.due_at = inf

    def _send_wait_reason(self) -> None:
        waiting = self._newest_requests()
        if not waiting:
            return
        round_number = self._round_of(waiting)
        # After an eviction, reply only to the ranks that have rejoined. The other ranks will time out and
        # contact the lighthouse, where they learn of the eviction and rejoin.
        newest = max(
            [self._incarnation, *[entry.request.participant.incarnation for entry in waiting.values()]]
        )
        waiting = {
            rank: entry for rank, entry in waiting.items() if entry.request.participant.incarnation == newest
        }
        missing = tuple([rank for rank in range(self._size) if rank not in waiting])
        why = GroupWaiting(round_number, missing, None if missing else self._wait_reason)
        self._effects.append(Answer(tuple([entry.peer for entry in waiting.values()]), why))

    # --- commit

    def _vote(self, peer: bytes, vote: Vote) -> None:
        self._adopt_decision(self._decisions.commit_decision(self._incarnation))
        if self._commit_decision is not None and vote.round <= self._commit_decision.round:
            if vote.round == self._commit_decision.round:
                self._effects.append(Answer((peer,), self._commit_decision))
            return
        if vote.round < self._vote_round:
            return
        if vote.round > self._vote_round:
            self._vote_round = vote.round
            self._votes.clear()
        self._votes[vote.group_rank] = (peer, vote.commits)
        if len(self._votes) == self._size:
            self._decide(all(commits for _, commits in self._votes.values()))

    def _adopt_decision(self, known: CommitDecision | None) -> None:
        """Adopt a commit decision of a previous server."""
        if known is None:
            return
        if self._commit_decision is None or known.round > self._commit_decision.round:
            if known.round == self._vote_round:
                self._decide(known.commits)
            self._commit_decision = known

    def _fail_undecided_round(self, round_number: int) -> None:
        """Fail an undecided earlier round. A rank that has started a later round will never vote in it.

        Call ``_adopt_decision`` first. If the rank's request carries no decision for the earlier round, the
        rank never voted in that round. No rank can then have committed the step, so failing the round is
        safe.
        """
        decided = self._commit_decision.round if self._commit_decision else 0
        if decided < self._vote_round < round_number:
            self._decide(False)

    def _decide(self, commits: bool) -> None:
        self._commit_decision = CommitDecision(self._incarnation, self._vote_round, commits)
        self._decisions.record(self._commit_decision)
        self._effects.append(Answer(tuple([peer for peer, _ in self._votes.values()]), self._commit_decision))
        self._votes.clear()

    def _flush(self) -> tuple[Effect, ...]:
        effects = tuple(self._effects)
        self._effects.clear()
        return effects


def merge_requests(ranks: list[Participant]) -> Participant:
    """Merge the quorum requests of a group's ranks, given in rank order, into one.

    The result has the lowest step of any rank. So if one rank failed to load the training state from another
    replica, the whole group fetches it again.
    """
    first = ranks[0]
    step, committed_in = min((rank.step, rank.committed_in) for rank in ranks)
    stops, stop_reason = max((rank.stops, rank.stop_reason) for rank in ranks)
    return first._replace(
        step=step,
        committed_in=committed_in,
        world_size=len(ranks),
        shrink_only=any(rank.shrink_only for rank in ranks),
        commit_failures=max(rank.commit_failures for rank in ranks),
        data=append_checksum(split_checksum(first.data)[0], combine_checksums(ranks)),
        ranks=tuple([rank.ranks[0] for rank in ranks]),
        can_stand=all(rank.can_stand for rank in ranks),
        stops=stops,
        stop_reason=stop_reason,
        report=_merge_reports([rank.report for rank in ranks]),
    )


def _merge_reports(ranks: list[StepReport | None]) -> StepReport | None:
    reports = [report for report in ranks if report is not None]
    if len(reports) < len(ranks):
        return None
    # A greater ``Failure`` is more specific, so this picks the rank that is closest to the cause.
    return max(reports, key=lambda report: report.failure)._replace(
        accepts_probes=all(report.accepts_probes for report in reports),
        compute_s=max(report.compute_s for report in reports),
        nonfinite_steps=max(report.nonfinite_steps for report in reports),
        has_healed=any(report.has_healed for report in reports),
    )
