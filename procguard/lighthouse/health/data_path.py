"""Tests the *data path*, the network that collectives use, when a step seems blocked. Does no I/O.

``HealthMonitor`` calls ``check`` twice per second, with the replicas (*members*) of the last quorum. Suppose
that the link between A and B breaks, while both still reach the lighthouse:

1. Their heartbeats show that all ranks are waiting. After 0.4 s, ``check`` starts a *probe*, in which ranks
   try to connect to their peers.
2. ``_on_probe_result`` learns that A cannot reach B, and confirms that with a second probe.
3. The step is aborted instead of timing out. Before the next quorum, ``review`` reads ``failed_links`` and
   quarantines one end. With ``quarantine_after`` at 0, quarantines are off, and so is this abort.

``check`` also aborts a step in two other cases. A member has reported a local error, which not every backend
passes on to its peers (``abort_if_failed``). Or a member that an operator has asked to stop waits too long
for a busy peer (``abort_if_drained``).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.health.aborts import abort_if_drained, abort_if_failed, abort_if_link_broken
from procguard.lighthouse.health.assessment import (
    busy_ranks,
    healing_replicas,
    quorum_members,
)
from procguard.lighthouse.health.attribution import Link
from procguard.lighthouse.health.probes import Probes, confirmed_failures, ring_pairs
from procguard.lighthouse.health.records import HealthOptions
from procguard.lighthouse.members import Job, Member
from procguard.wire.messages import (
    Failure,
)

BLOCKED_S = 0.4
"""The data path is probed once all members have been blocked for this long."""
OVERDUE_S = 2.0
OVERDUE_MULTIPLIER = 3.0
"""A step is overdue after ``max(OVERDUE_S, OVERDUE_MULTIPLIER * usual step time)`` seconds.

An overdue step triggers a probe even if some ranks report that they are still computing. Such a rank may
actually be blocked in a collective on its GPU.
"""
PROBE_ROUNDS_MAX = 8
"""The maximum number of probes per step.

A rank does not accept connections during a collective, so unlimited probes could fill its listen backlog.
"""
PROBE_PAUSE_S = 0.5
HEAL_COOLDOWN_S = 1.0
"""No probe starts if a heal has made progress this recently, because a heal may saturate the network."""


@dataclass
class _ProbeState:
    """The state of a job's probing in the current step. It is reset when the job's commit count changes."""

    commits: int = 0
    rounds: int = 0
    """The number of completed probes. Each one doubles the pause before the next."""
    next_at: float = 0.0
    is_running: bool = False
    failed: frozenset[Link] = frozenset()


class DataPath:
    def __init__(self, options: HealthOptions, probes: Probes, outbox: Outbox) -> None:
        self._options = options
        self._probes = probes
        self._outbox = outbox
        self._probing: WeakKeyDictionary[Job, _ProbeState] = WeakKeyDictionary()

    def check(self, job: Job, members: Sequence[Member], now: float) -> None:
        """Abort a step that cannot complete, and probe the network if the members seem to be blocked."""
        health = job.health
        progress = job.health.progress
        if len(members) < 2 or health.quorum is None:
            return
        probing = self._probing.setdefault(job, _ProbeState())
        if probing.commits != progress.commits:
            probing.commits = progress.commits
            probing.rounds = 0
            probing.next_at = 0.0
            probing.failed = frozenset()
        if self._options.quarantine_after:
            abort_if_link_broken(job, members, self._outbox)
        # Members legitimately wait during a heal, so a wait is then not a reason to abort or probe.
        is_transferring = bool(healing_replicas(job, members, now, HEAL_COOLDOWN_S))
        if not is_transferring:
            abort_if_failed(job, members, now - BLOCKED_S, self._outbox)
            abort_if_drained(job, members, now, self._outbox)
        if probing.is_running or now < probing.next_at or probing.rounds >= PROBE_ROUNDS_MAX:
            return
        if self._should_probe(job, members, now) and not is_transferring:
            probing.is_running = True
            self._probes.start(
                ring_pairs(members), partial(self._on_probe_result, job, members, progress.commits), now
            )

    def _should_probe(self, job: Job, members: Sequence[Member], now: float) -> bool:
        progress = job.health.progress
        failures = [member.health.report.failure for member in members if member.health.report]
        # ``LOCAL`` is an error in a member's own training loop. Without one, repeated failures suggest the
        # network.
        if progress.failed_in_a_row > 1 and Failure.LOCAL not in failures:
            return True
        waiting = [member for member in members if not busy_ranks(member)]
        # Members that wait for the lighthouse are not using the data path.
        if all(member.request for member in members):
            return False
        quiet_s = min(progress.gap_s(now), now - job.health.formed_at)
        if len(waiting) == len(members):
            return quiet_s >= BLOCKED_S
        return progress.has_committed and quiet_s >= max(
            OVERDUE_S, OVERDUE_MULTIPLIER * (progress.step_s or 0)
        )

    def _on_probe_result(
        self, job: Job, probed: Sequence[Member], commits: int, failed: frozenset[Link] | None, now: float
    ) -> None:
        probing = self._probing[job]
        probing.is_running = False
        if commits != job.health.progress.commits or not set(quorum_members(job)) <= set(probed):
            # Discard the result if a step has committed or a member has joined since the probe began.
            # Deciding which end of a bad link to blame requires results for all current members.
            return
        probing.next_at = now + PROBE_PAUSE_S * 2**probing.rounds
        probing.rounds += 1
        if failed is not None:  # None means that the probe was inconclusive
            job.health.failed_links = confirmed_failures(failed, probing.failed)
            job.health.probed_commits = commits
            if failed and not job.health.failed_links:
                # A single failed connection may be a brief outage, so repeat the probe now to confirm it.
                probing.next_at = now
            probing.failed = failed
            if self._options.quarantine_after:
                abort_if_link_broken(job, quorum_members(job), self._outbox)

    def on_failed_step(self, job: Job) -> None:
        if job in self._probing:
            # Only a commit resets the count, so a step that keeps failing would otherwise run out of probes.
            self._probing[job].rounds = min(1, self._probing[job].rounds)
