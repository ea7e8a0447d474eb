"""The all-reduce in which the ranks agree, after each step, whether to snapshot, checkpoint or stop.

A *vote* is a tuple of flags, which the all-reduce combines with a logical OR. Each rank passes the result to
its own ``Schedule``, and so gets the same plan.

In each step, ``Snapshotter`` makes these calls:

1. ``vote_committed`` starts the all-reduce. A rank without a step to save calls ``vote_discarded`` instead,
   and one whose weights differ from those of the other replicas calls ``vote_withheld``.
2. Optionally, ``end_if_discarded`` looks at the result early, and may end the step here.
3. ``result`` ends the vote. If the step may be saved, ``decide`` turns the result into the plan.

``wait`` serves only the final checkpoint, which can begin during a vote.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta

from procguard.adapters.torch.checkpointing.disk_writes import DiskWrites
from procguard.adapters.torch.checkpointing.saving.pool import BufferPool
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.containment.parts import SNAPSHOTS
from procguard.snapshots.schedule import Plan, Vote

COMPARE_FIRST = 8
COMPARE_EVERY = 101
"""The steps in which ``LiveState`` compares the ranks' tensors even without a snapshot.

Equal tensors are stored once. An exit handler cannot run collectives, so it relies on the last comparison.
A prime does not coincide with a script's periodic averaging.
"""


class Voter:
    """Casts one rank's votes. In each step, every rank calls one ``vote`` method, and later ``result``.

    Attributes:
        serial: the number of the last vote on a committed step, or 0. It is the same on all ranks, and
            makes the name of a snapshot unique.
    """

    def __init__(
        self, ranks: RankGroup, pool: BufferPool, writes: DiskWrites, keep_every: int | timedelta | None
    ) -> None:
        self._ranks = ranks
        self._pool = pool
        self._writes = writes
        self._keep_every = keep_every
        self._last_step_at = time.time()
        self.serial = 0
        self._num_votes = 0
        self._await_votes: Callable[[], list[bool]] | None = None
        self._failures = Vote()
        """How this rank's last snapshot has failed. Its votes report that until a decision is made."""

    @property
    def is_voting(self) -> bool:
        return self._await_votes is not None

    @property
    def is_comparison_due(self) -> bool:
        """Whether the periodic comparison of replicated tensors falls on this step."""
        return self._num_votes <= COMPARE_FIRST or self._num_votes % COMPARE_EVERY == 0

    def record_failed_copy(self) -> None:
        self._failures = self._failures._replace(copy_failed=True)

    def record_internal_error(self) -> None:
        self._failures = self._failures._replace(copy_failed=True, has_internal_error=True)

    def record_lack_of_memory(self) -> None:
        self._failures = self._failures._replace(lacks_memory=True)

    def vote_committed(self, step: int, *, is_writer: bool, wants_stop: bool) -> None:
        """Vote after a successful step. The copy of the previous snapshot must have ended.

        ``is_writer`` is whether this replica writes the job's checkpoints.
        """
        vote = None
        with SNAPSHOTS:
            vote = self._own_vote(step, is_writer=is_writer, wants_stop=wants_stop)
        self.serial = self._num_votes + 1
        self._cast(
            vote or self._failures._replace(wants_stop=wants_stop, is_withheld=True, has_internal_error=True)
        )

    def _own_vote(self, step: int, *, is_writer: bool, wants_stop: bool) -> Vote:
        self._pool.record_step()
        schedule = self._pool.schedule
        mirroring = self._pool.mirroring
        if self._is_milestone_due(step):
            schedule.request_checkpoint()
        timing = schedule.vote(step, time.monotonic(), is_writer=is_writer)
        vote = self._failures._replace(
            skip_snapshot=timing.skip_snapshot,
            wants_checkpoint=timing.wants_checkpoint,
            is_writing=self.is_writing(),
            wants_stop=wants_stop,
        )
        if mirroring is not None:
            # Each rank has its own RNG state, so it always needs a *mirror* (a copy on another node).
            # ``mirroring`` adds how the last copy went, and whether the next is due.
            vote = mirroring.vote(vote._replace(needs_mirror=True), time.monotonic())
        return vote

    def _is_milestone_due(self, step: int) -> bool:
        """Return whether ``keep_every`` requires a checkpoint of this step."""
        if not isinstance(self._keep_every, timedelta):
            return self._keep_every is not None and step % self._keep_every == 0
        period_s = self._keep_every.total_seconds()
        previous_period = self._last_step_at // period_s
        self._last_step_at = time.time()
        # Each node's clock would begin the period at another step.
        return self._ranks.rank == 0 and self._last_step_at // period_s != previous_period

    def vote_discarded(self) -> None:
        self._cast(Vote(is_discarded=True))

    def vote_withheld(self, *, wants_stop: bool) -> None:
        """Vote after a committed step whose state must not be saved."""
        self._cast(Vote(wants_stop=wants_stop, is_withheld=True))

    def wait(self) -> None:
        """Block until all ranks have voted, if a vote is in progress. ``result`` still returns it."""
        if self._await_votes is not None:
            self._await_votes()

    def end_if_discarded(self) -> bool:
        """Like ``wait``. If a rank has discarded the step, end the vote and return True."""
        if self._await_votes is None or not Vote(*self._await_votes()).is_discarded:
            return False
        self._await_votes = None
        return True

    def result(self) -> Vote | None:
        """End the vote. Return the logical OR of all ranks' votes, or None if there was no vote."""
        await_votes, self._await_votes = self._await_votes, None
        return None if await_votes is None else Vote(*await_votes())

    def decide(self, agreed: Vote) -> Plan:
        """Return what all ranks do now, given the ``result`` for a step that may be saved."""
        self._failures = Vote()
        return self._pool.schedule.decide(agreed)

    def is_writing(self) -> bool:
        """Return whether this rank is writing a checkpoint. If the last write failed, schedule a retry."""
        return self._writes.is_writing(on_failure=lambda: self._pool.schedule.write_failed(time.monotonic()))

    def _cast(self, vote: Vote) -> None:
        self._num_votes += 1
        self._await_votes = self._ranks.begin_any(vote)
