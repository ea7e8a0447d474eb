"""Reserves the checkpoint directory for one job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial

from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Damaged, Job
from procguard.snapshots.owners import check_owner, claim
from procguard.snapshots.storage.failures import NO_SPACE, use_directory
from procguard.snapshots.writing import DiskStatus


class DirectoryClaim:
    """One job's claim on its checkpoint directory.

    Call ``check`` before the state is loaded, and ``acquire`` afterward. Both are collective calls.

    There are two phases so that a job does not claim a directory whose checkpoints it cannot load.

    Args:
        status: receives the directory's newest checkpoint, and the error if the disk is full.
    """

    def __init__(
        self, directory: CheckpointDirectory, ranks: RankGroup, job: Job, replica: str, status: DiskStatus
    ) -> None:
        self._directory = directory
        self._ranks = ranks
        self._status = status
        self._job = job
        self._replica = replica

    def check(self) -> None:
        """Raise ``UsageError`` if the directory is unusable, or if another running job uses it.

        Also publishes the checkpoints that an earlier attempt wrote completely but did not publish.
        """
        directory = self._directory
        self._ranks.run_on_all_ranks(partial(use_directory, directory.path, directory.storage.check))
        self._run_on_rank_0(partial(check_owner, directory.path, self._job))
        if self._ranks.rank == 0:
            with suppress(OSError):
                directory.publish_abandoned()

    def acquire(self, session: str, damaged_steps: Sequence[int], resources: ExitStack) -> None:
        """Mark the directory as in use until ``resources`` is closed, and set damaged checkpoints aside."""
        self._run_on_rank_0(partial(self._create_owner_file, session, resources))
        self._run_on_rank_0(partial(self._find_newest_checkpoint, damaged_steps))
        newest = self._ranks.gather(self._status.newest)[0]
        self._status.newest = tuple(newest) if newest else None
        self._directory.job = self._job

    def _create_owner_file(self, session: str, resources: ExitStack) -> None:
        try:
            resources.callback(claim(self._directory.path, self._job, self._replica, session).close)
        except OSError as error:
            # A full disk is only reported, because the job can still train and take snapshots in memory.
            if error.errno not in NO_SPACE:
                raise
            self._status.report(f"cannot claim the directory: {error}")

    def _find_newest_checkpoint(self, damaged_steps: Sequence[int]) -> None:
        for step in damaged_steps:
            self._directory.mark_damaged(step)
        if steps := self._directory.steps():
            with suppress(Damaged):
                self._status.newest = steps[0], self._directory.published_at(steps[0])

    def _run_on_rank_0(self, function: Callable[[], object]) -> None:
        """Run ``function`` on rank 0, and raise its error on all ranks."""

        def run() -> None:
            if self._ranks.rank == 0:
                use_directory(self._directory.path, function)

        self._ranks.run_on_all_ranks(run)
