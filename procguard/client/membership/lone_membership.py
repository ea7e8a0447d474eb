"""Lets a single-replica job run without a lighthouse.

The lighthouse normally grants a *quorum*, the set of replicas that take a step. With one replica,
``LoneMembership`` gives the Manager the same answers locally.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from typing import Protocol

from procguard.client.group.client import VoteWait
from procguard.client.options import RUN_JOB_ID
from procguard.env import TrainerSettings, Variable
from procguard.wire.messages import (
    SUSPECT_BATCH_FAILURES_MIN,
    BadBatch,
    Directive,
    Failure,
    Incarnation,
    Participant,
    Quorum,
    QuorumId,
    StopScope,
)

BAD_BATCH_FAILURES = 3
"""With ``skip_bad_batches``, a batch is skipped after it has failed this many times in a row."""


def is_alone(settings: TrainerSettings, lighthouse_addr: str | None, min_replica_size: int) -> bool:
    """Return whether the job is configured with a single replica and no lighthouse of its own."""
    if lighthouse_addr is not None or min_replica_size != 1:
        return False
    if settings.lighthouse is not None and not has_rendezvous_lighthouse(settings):
        return False
    if settings.num_replica_groups is not None:
        return settings.num_replica_groups == 1
    return settings.replica_group_id is None and settings.replica_id is None


def has_rendezvous_lighthouse(settings: TrainerSettings) -> bool:
    """Return whether the lighthouse is set only because the job's nodes use it for their rendezvous.

    ``procguard-run --nnodes 2`` sets ``PROCGUARD_LIGHTHOUSE`` even without ``--replicas``. It then writes the
    rendezvous ID to both ``PROCGUARD_JOB_ID`` and ``RUN_JOB_ID``. A user who wants replicas at that
    lighthouse sets another job ID, or names the replica (``settings.group``).
    """
    is_rendezvous_id = settings.job_id == Variable(RUN_JOB_ID, str).read(os.environ)
    return settings.job_id is not None and is_rendezvous_id and not settings.group


class RankGroup(Protocol):
    rank: int
    size: int

    def begin_max(self, values: Sequence[int]) -> Callable[[], list[int]]:
        """Start an all-reduce over the replica's ranks, and return a function that waits for the maxima."""


class LoneMembership:
    """A local substitute for ``Membership``. Quorums form immediately, and the ranks vote directly."""

    incarnation = Incarnation(0, 1)
    can_reuse_quorum = False
    """Callers take this to mean that failure notifications arrive. ``quorum`` grants reuse without them."""
    can_prefetch_state = False
    is_lighthouse_unreachable = False

    def __init__(self, job_id: str, replica_id: str, ranks: RankGroup) -> None:
        self.replica_id = replica_id
        self.group_rank = ranks.rank
        self.group_world_size = ranks.size
        self.listening_pids: list[int] = []
        self.training_thread: int | None = None
        self._job_id = job_id
        self._ranks = ranks
        self._quorum_number = 1
        self._errors_in_a_row = 0
        self._a_rank_had_error = False
        self._requested_stop = StopScope.NONE
        self._agreed_stop = StopScope.NONE

    def quorum(self, request: Participant, timeout_s: float, *, can_reuse: bool = False) -> Quorum:
        """Return a quorum whose only member is this replica. Several ranks agree on a stop in ``vote``."""
        # A failed step aborts the process group, so change the quorum ID to have the group reconfigured.
        if request.commit_failures > 0:
            self._quorum_number += 1
        stops = request.stops if self.group_world_size == 1 else self._agreed_stop
        # The Manager expects one entry per rank. No peer uses their addresses, so copies of this rank's
        # suffice.
        member = request._replace(ranks=request.ranks * self.group_world_size, stops=stops)
        quorum = Quorum(
            QuorumId(0, self._quorum_number), self._job_id, (member,), directive=self._find_bad_batch(request)
        )
        # Several ranks call this method in every step anyway, and learn of an agreed stop from its result.
        is_reusable = self.group_world_size == 1 and not (stops or request.commit_failures)
        # A nonzero ``formation`` lets the Manager reuse the quorum in later steps.
        return quorum._replace(formation=request.round) if is_reusable else quorum

    def _find_bad_batch(self, request: Participant) -> Directive | None:
        """Report a batch that keeps failing. All ranks reach the same conclusion, as with a lighthouse.

        After 3 failed steps of any cause, the batch is suspected, and ``skip_bad_batches`` skips it. Without
        that option, the retries continue. After 5 errors in a row from the script itself, the batch is
        certain to be bad, and the data loader raises. With peers, that count would only be a suspicion, but
        here repetition is the only evidence.
        """
        report = request.report
        had_error = self._a_rank_had_error
        self._a_rank_had_error = False
        assert report is not None
        if self.group_world_size == 1:
            had_error = report.failure is Failure.LOCAL
        self._errors_in_a_row = self._errors_in_a_row + 1 if had_error else 0
        if request.commit_failures < BAD_BATCH_FAILURES or report.batch is None:
            return None
        text = f"batch {report.batch} failed {request.commit_failures} times in a row"
        text += f" (samples {report.samples}) with {report.error}" if report.samples else " on another rank"
        is_certain = self._errors_in_a_row >= SUSPECT_BATCH_FAILURES_MIN
        return Directive(bad_batches=(BadBatch(report.batch, text, is_certain),))

    def vote(self, round: int, commits: bool, timeout_s: float, wait: VoteWait | None = None) -> bool:
        """Return whether all ranks can commit. The same all-reduce shares stop requests and errors."""
        own = [not commits, self._requested_stop, bool(wait and wait.error)]
        wait_for_maxima = self._ranks.begin_max(own)
        has_failed, stops, had_error = wait_for_maxima()
        self._agreed_stop = StopScope(stops)
        self._a_rank_had_error = bool(had_error)
        return not has_failed

    def update_status(self, *, stop_scope: StopScope | None = None, **others: object) -> None:
        if stop_scope is not None:
            self._requested_stop = stop_scope

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        timer = threading.Timer(delay_s, call)
        timer.daemon = True
        timer.start()

    def is_lease_valid(self) -> bool:
        """Allow the quorum's reuse until a stop is requested, which only a new quorum can announce."""
        return not self._requested_stop

    def _ignore(self, *arguments: object, **keywords: object) -> None:
        """Do nothing. There is no lighthouse to receive status updates or health metrics (vitals)."""

    record_leave_reason = _ignore
    check_group = _ignore
    update_vitals = _ignore
    leave = _ignore
