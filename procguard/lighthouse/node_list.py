"""Answers the launchers of an embedded lighthouse, and retires it if it may have a successor. Does no I/O.

A lighthouse is *embedded* if one of the job's launchers, its *owner*, has started it. With launchers on A, B
and C, whose side is ``agent.discovery.hosting``:

1. A takes the lease in shared storage, and starts this lighthouse. It reports each renewal of the lease to
   ``update_lease``.
2. All three send a request twice per second, with a *token* that identifies the process. ``request`` checks
   that the sender is of this job (``OtherJobs``), and answers with its node rank (``NodeRanks``).
3. A can no longer renew, and the lease lapses. ``Core`` now calls ``retire_if_replaceable`` before each
   event. While B and C stay in contact, neither takes over, so the job continues.
4. B has been silent for 3 s, and may have started another lighthouse. This one *retires*: it forms no more
   quorums, so that the job cannot split in two. This fence is here and not in A's launcher, so that it also
   holds while that process is frozen.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from math import inf

from procguard.lighthouse.events import LighthouseOptions, Outbox
from procguard.lighthouse.ids import IdSequence
from procguard.lighthouse.node_ranks import (
    CLAIMS_S,
    FIRST_REPLICA,
    REGROUP_S,
    SAVER_SILENCE_S,
    SILENT_S,
    Launcher,
    NodeRanks,
)
from procguard.lighthouse.other_jobs import DOUBT_S, OtherJobs
from procguard.lighthouse.outcome.launches import Launches
from procguard.lighthouse.rendezvous.run import Run
from procguard.wire.messages import Drain, OperatorAnswer, OperatorResult, clipped
from procguard.wire.node_list_messages import LeaseUpdate, NodeListAnswer, NodeListRequest, Presence

__all__ = [
    "CLAIMS_S",
    "DOUBT_S",
    "FIRST_REPLICA",
    "OTHER_JOB",
    "REGROUP_S",
    "RENEWALS_REMEMBERED",
    "SAVER_SILENCE_S",
    "SILENT_S",
    "NodeList",
]

RENEWALS_REMEMBERED = 60
"""A silent launcher is forgotten after this many lease renewals. By then, it is not allowed to take over."""
OTHER_JOB = "another job, with another command, uses this address and port"
_PREDECESSOR = ""
"""The token that stands for all launchers that only an earlier lighthouse has known."""


class NodeList:
    """The launchers of the owner's job.

    Attributes:
        lease_until: the time from which the lighthouse must call ``retire_if_replaceable`` before each event.
        lease: the owner's last update.
    """

    def __init__(
        self,
        options: LighthouseOptions,
        launches: Launches,
        runs: Mapping[str, Run],
        ids: IdSequence,
        outbox: Outbox,
        now: float,
    ) -> None:
        # A successor whose owner freezes before its first update must not stay unfenced.
        self.lease_until = now + CLAIMS_S if options.restarted and options.owner else inf
        self.is_retired = False
        self.lease: LeaseUpdate | None = None
        self._owner = options.owner
        self._shared_settings = options.launch
        """The settings that all launchers of the job have in common. Messages call them ``launch``."""
        self._ids = ids
        self._outbox = outbox
        self._ranks = NodeRanks(options, launches, runs, ids, outbox, now)
        self._launchers = self._ranks.launchers
        if options.restarted:
            # Unknown launchers may be out of contact. One silent entry makes the fence count them.
            self._launchers[_PREDECESSOR] = Launcher(heard_at=-inf, heard_number=0)
        self._other_jobs = OtherJobs(self._owner, self._launchers)
        self._directory = ""
        """The first checkpoint directory that a launcher has reported, which is passed on to all."""
        self._stop_request = ""
        self._lease_number = 0
        """The number of the lease's latest renewal, or 0 before the owner's first update."""
        self._is_lease_lost = False

    # --- the lease

    def update_lease(self, peer: bytes, update: LeaseUpdate, now: float) -> None:
        """Record the owner's report that it has renewed or lost the lease."""
        if update.owner != self._owner:
            return
        self.lease = update
        # A successor's lease numbers do not start at 0, which must not make its launchers look long silent.
        if not self._lease_number:
            for launcher in self._launchers.values():
                launcher.heard_number = update.number
        self._lease_number = max(self._lease_number, update.number)
        self._is_lease_lost |= update.is_lost
        valid_until = inf if update.valid_until is None else update.valid_until
        self.lease_until = -inf if self._is_lease_lost else valid_until
        if now < self.lease_until:
            for token, launcher in list(self._launchers.items()):
                if launcher.rank is None and self._is_forgotten(launcher):
                    del self._launchers[token]

    def retire_if_replaceable(self, now: float) -> bool:
        """Retire if another launcher may have taken over, and return whether this lighthouse is retired.

        Call this while the lease has lapsed. A lapse alone is harmless if all launchers are in contact.
        """
        if self._is_lease_lost or any(
            token != self._owner and now - launcher.heard_at >= SILENT_S and not self._is_forgotten(launcher)
            for token, launcher in self._launchers.items()
        ):
            self.is_retired = True
            self.lease_until = -inf
            self._outbox.log("Retiring, because another node may host the job now", level=logging.WARNING)
        return self.is_retired

    def _is_forgotten(self, launcher: Launcher) -> bool:
        return self._lease_number - launcher.heard_number > RENEWALS_REMEMBERED

    # --- the launchers' requests

    def request(self, peer: bytes, request: NodeListRequest, now: float) -> None:
        """Answer a launcher with its rank and the job's state. A *visiting* launcher does not join."""
        answer = NodeListAnswer(self._ids.epoch, self._owner, self._shared_settings, self.is_retired)
        is_owner_known = self._owner in self._launchers
        # A launcher with other settings sees from the answer that this is not its lighthouse.
        if self._owner and request.launch == self._shared_settings:
            if request.presence is Presence.VISITING:
                self._other_jobs.record_visit(request)
            wants_to_join = request.presence is Presence.PRESENT and not self.is_retired
            # Reject a sender that may belong to another job with the same settings. That is judged by its
            # command, which can be compared only once the owner has sent its own.
            if wants_to_join and self._other_jobs.may_include(request, now):
                self._ranks.remove(request, now)
                problem = OTHER_JOB if is_owner_known else "the lighthouse is starting"
                answer = answer._replace(problem=problem, is_other_job=is_owner_known)
            else:
                answer = self._accept(answer, request, now)
        if is_owner_known and request.token == self._owner:
            self._stop_request = self._stop_request or request.stop_request
            answer = self._with_hosts(answer, now) if request.node_count else answer
        present, ranked, has_successor = self._ranks.count(now)
        outcome = self._ranks.outcome(request.job_id, now)
        self._outbox.send(
            peer,
            answer._replace(present=present, ranked=ranked, has_successor=has_successor, outcome=outcome),
        )

    def _accept(self, answer: NodeListAnswer, request: NodeListRequest, now: float) -> NodeListAnswer:
        """Apply the request of one of this job's launchers, and add what only they receive to ``answer``."""
        self._directory = self._directory or request.directory
        if not self.is_retired and request.presence is not Presence.VISITING:
            answer = answer._replace(stop_request=self._stop_request)
            answer = self._ranks.admit(answer, request, self._lease_number, now)
        return answer._replace(directory=self._directory, lease_number=self._lease_number)

    def _with_hosts(self, answer: NodeListAnswer, now: float) -> NodeListAnswer:
        alive = [launcher for launcher in self._launchers.values() if now - launcher.heard_at < SILENT_S]
        alive.sort(key=lambda launcher: launcher.rank or 0)
        return answer._replace(
            nodes=tuple(launcher.host for launcher in alive if launcher.rank is not None),
            spares=tuple(launcher.host for launcher in alive if launcher.rank is None),
        )

    def stop_all(self, peer: bytes, drain: Drain, operator: str) -> None:
        """Record an operator's request to stop all launchers. Each receives it with its next answer."""
        self._stop_request = clipped(f"{operator}: {drain.reason}" if drain.reason else operator)
        self._outbox.send(peer, OperatorAnswer(drain.replica_id, drain.incarnation, OperatorResult.DONE))

    def stalled(self, gap_s: float, now: float) -> None:
        """Give the launchers time to report again, after the lighthouse itself was stalled for ``gap_s``."""
        if gap_s >= SILENT_S:
            self._ranks.await_claims(now)
