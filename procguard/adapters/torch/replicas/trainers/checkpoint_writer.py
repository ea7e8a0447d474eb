"""Has one replica write a framework's own checkpoints, and another replace it if it fails.

The writer is the first member of the step's quorum that has not exited (see ``WriterElection``). All replicas
hold the same state until the next commit, so until then any of them can write in its place.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.client.writer_election import WriterElection

_log = logging.getLogger(__name__)


class CheckpointWriter:
    """Runs the writes that a framework requests, if this replica is the elected writer.

    The replicas that are not elected keep each write pending until the next commit.

    Args:
        is_written: returns whether a path holds a complete checkpoint of the current step.
        set_replica_rank: receives this replica's index in the quorum, or 0 if it takes over as the writer.
        all_ranks: whether writing is a collective. If so, all ranks of the replica must make the same calls.
    """

    def __init__(
        self,
        manager: TrainingManager,
        is_written: Callable[[Any], bool],
        set_replica_rank: Callable[[int], None],
        *,
        all_ranks: bool = False,
    ) -> None:
        self._manager = manager
        self._is_written = is_written
        self._set_replica_rank = set_replica_rank
        self.all_ranks = all_ranks
        self.clear()

    def clear(self) -> None:
        """Forget the previous step's checkpoints, after a commit."""
        self.requested: set[str] = set()
        """All paths that were passed to ``save`` since the last commit."""
        self.pending: dict[Any, Callable[[], None]] = {}
        """The writes that this replica has not run, by path."""
        self._election: WriterElection | None = None

    def on_healed(self) -> None:
        """Make this replica ineligible to write the checkpoints that were requested before it healed.

        ``self.pending`` must stay the same on all ranks, because it determines whether ``flush`` runs a
        collective. It is not cleared here, since some of the ranks may not have healed.
        """
        self.requested = set()
        self._election = None

    def is_true_on_all_ranks(self, value: bool) -> bool:
        return all(all_gather_values(bool(value))) if self.all_ranks else bool(value)

    def elect(self) -> None:
        """Pass this replica's rank in the election to the framework, which treats rank 0 as the writer."""
        self._set_replica_rank(WriterElection(self._manager).rank)

    def save(self, path: Any, write: Callable[[], None]) -> None:
        """Call ``write`` if this replica is the elected writer, or else keep the call pending."""
        if self._election is None:
            self.pending = {}
            self._election = WriterElection(self._manager, lambda: all(map(self._is_written, self.pending)))
        self.requested.add(str(path))
        self.pending[path] = write
        self.flush()

    def flush(self) -> None:
        """Write the pending checkpoints if this replica is now the elected writer.

        Call this before waiting for a quorum, to take over promptly from a writer that has failed. Call it
        again before committing, in case the failure notification arrived in the meantime.
        """
        election = self._election
        # ``election`` is tested last, because a rank that has none must still join the collective.
        if self.pending and self.is_true_on_all_ranks(bool(election and election.must_write())) and election:
            self._set_replica_rank(0)
            election.has_written = True
            pending = self.pending
            self.pending = {}
            with self._manager.pause_progress("checkpoint"):
                for write in pending.values():
                    write()

    def finish(self, timeout: timedelta) -> None:
        """Wait until the last checkpoint is written, then elect the replica that saves the final model."""
        election = self._election or WriterElection(self._manager)
        if self.pending and self._election is not None:
            election.await_writer(timeout)
        self.flush()
        rank = 0 if self.is_true_on_all_ranks(election.is_first_alive()) else election.rank
        self._set_replica_rank(rank)
        self._manager.record_final_writer(rank == 0)


def exists_uncached(path: Path) -> bool:
    """Like ``path.exists()``, but bypasses the NFS lookup cache, which can be up to a minute stale."""
    try:
        return path.name in os.listdir(path.parent)
    except FileNotFoundError:
        return False


def warn_save_skipped(where: Any) -> None:
    _log.warning(
        "This replica does not write %s: the first replica that finished training does. If "
        "that replica has failed since, use the last checkpoint",
        where,
    )
