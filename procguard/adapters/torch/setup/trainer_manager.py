"""Creates the ``Manager`` for ``prepare`` and the framework integrations, and elects checkpoint writers.

The quorum is the set of replicas that take part in a step. A replica heals by loading a peer's state.
"""

from __future__ import annotations

import logging
import os
import random
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.groups.group import ProcessGroupGloo, ProcessGroupNCCL, TorchProcessGroup
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.manager.lone_membership import has_rendezvous_lighthouse
from procguard.adapters.torch.manager.training_manager import TrainingManager
from procguard.client.manager import Manager
from procguard.env import TrainerSettings
from procguard.wire.messages import STOP_DEADLINE_S

DEFAULT_TIMEOUT = timedelta(minutes=10)
"""The default timeout of the Manager's operations, such as collectives and waiting for a quorum.

It must cover the time that a peer spends on evaluation or saving. Crashes are detected independently.
"""
POLL_S = 0.05
EVALUATION_SEED = 0

_log = logging.getLogger(__name__)


def join_for_trainer(
    load_state_dict: Callable[[Any], None],
    state_dict: Callable[[], Any],
    device: torch.device,
    min_replica_size: int,
    pg: Any = None,
    *,
    replica_local_keys: Sequence[str],
    may_differ: Collection[str] = (),
    **arguments: Any,
) -> TrainingManager:
    """Join the job, and return a ``Manager`` that heals synchronously by default.

    A trainer uses its step count to select each batch. Synchronous healing ensures that the count is up to
    date before the batch is selected.

    Args:
        replica_local_keys: state keys that are not compared between replicas, such as logged losses.
        may_differ: state keys that healing must not overwrite.
    """
    own: dict[str, Any] = {"timeout": DEFAULT_TIMEOUT, "use_async_quorum": False}
    settings = TrainerSettings.read()
    is_whole_world = arguments.get("world_size") in (None, settings.group_world_size)
    forms_replicas = arguments.get("job_id") or arguments.get("replica_id") or not is_whole_world
    if forms_replicas and has_rendezvous_lighthouse(settings):
        arguments["lighthouse_addr"] = arguments.get("lighthouse_addr") or str(settings.lighthouse)
    manager = TrainingManager(
        pg=pg or process_group_for(device),
        load_state_dict=load_state_dict,
        state_dict=state_dict,
        min_replica_size=min_replica_size,
        may_differ=may_differ,
        **(own | arguments),
    )
    manager.exclude_from_state_check(replica_local_keys)
    return manager


def process_group_for(device: torch.device) -> TorchProcessGroup:
    return ProcessGroupNCCL() if device.type == "cuda" else ProcessGroupGloo()


def resume(manager: Manager, saved: dict[str, int]) -> None:
    """Load a saved ``Manager.state_dict``, and mark it as older than a running peer's at the same step.

    A checkpoint omits some state, such as which layers the framework's callbacks have unfrozen. This replica
    must therefore heal from a running peer even if both are at the same step.
    """
    manager.load_state_dict(saved | {"committed_in": min(saved.get("committed_in", 0), 0)})


@contextmanager
def evaluation(manager: Manager, device: torch.device) -> Iterator[None]:
    """Run an evaluation with a fixed seed and with ``progress_timeout`` paused. Restores the RNG state.

    Callbacks and LR schedulers act on evaluation results, so all replicas must get the same results, even if
    the evaluation uses random token masking or sampling.
    """
    python, numpy = random.getstate(), np.random.get_state()
    with (
        manager.pause_progress("evaluation"),
        torch.random.fork_rng([device] if device.type == "cuda" else []),
    ):
        random.seed(EVALUATION_SEED)
        np.random.seed(EVALUATION_SEED)
        torch.manual_seed(EVALUATION_SEED)
        try:
            yield
        finally:
            random.setstate(python)
            np.random.set_state(numpy)


class WriterElection:
    """Elects the replica that writes a step's output files: the first quorum member that has not exited.

    All replicas hold the same state until the next commit, so any member can take over from the writer.
    Takeover requires a confirmed exit, because a writer that dropped out of the quorum may still be running.
    The exception is when this replica receives no failure notifications. A writer that is missing from the
    quorum then counts as exited.

    Create the election when there is output to write, because the constructor records the quorum's members.

    Args:
        is_written: returns whether the output is complete. Even a graceful exit may leave it incomplete.
    """

    def __init__(self, manager: Manager, is_written: Callable[[], bool] = lambda: False) -> None:
        self._manager = manager
        self._is_written = is_written
        me = manager.replica_id()
        self._earlier_members = [*takewhile(lambda each: each.replica_id != me, manager.members())]
        self.has_written = False
        """Set by the caller after this replica has written the output."""

    @property
    def rank(self) -> int:
        """This replica's index in the quorum."""
        return len(self._earlier_members)

    def must_write(self) -> bool:
        """Return whether this replica is first in the quorum, or must replace a writer that has exited."""
        if not self._earlier_members:
            return True
        return all(self._has_exited(each) for each in self._earlier_members) and not self._is_written()

    def is_first_alive(self) -> bool:
        """Return whether this replica is responsible for logging and for saving the final model.

        That is the case if this replica has written the output, or if every earlier member of the quorum has
        failed. An earlier member that left the job gracefully is assumed to save the model itself.
        """
        return self.has_written or all(
            self._has_exited(each, failures_only=True) for each in self._earlier_members
        )

    def await_writer(self, timeout: timedelta) -> None:
        """After the last step, wait until the output is written or this replica must write it.

        Call this before leaving the job, because a replica that has left receives no failure notifications.
        """
        if self._manager.should_stop():
            timeout = min(timeout, timedelta(seconds=STOP_DEADLINE_S))
        deadline = time.monotonic() + timeout.total_seconds()
        with self._manager.pause_progress("another replica writes the last checkpoint"):
            while not (self.must_write() or self._is_written()):
                if not self._manager.receives_peer_failures() or time.monotonic() > deadline:
                    return
                time.sleep(POLL_S)

    def _has_exited(self, peer: Any, *, failures_only: bool = False) -> bool:
        for notice in self._manager.failures():
            is_its = notice.replica_id == peer.replica_id and notice.incarnation >= peer.incarnation
            if is_its and not (failures_only and notice.left_in_good_order):
                return True
        present = [(each.replica_id, each.incarnation) for each in self._manager.members()]
        return (
            not self._manager.receives_peer_failures() and (peer.replica_id, peer.incarnation) not in present
        )


class CheckpointWriter:
    """Ensures that one elected replica writes each checkpoint.

    The other replicas keep the write pending until the next commit, in case the writer fails.

    Args:
        is_written: returns whether a path holds a complete checkpoint of the current step.
        set_replica_rank: receives this replica's index in the quorum, or 0 if it takes over as the writer.
        all_ranks: whether writing is a collective. If so, all ranks of the replica must make the same calls.
    """

    def __init__(
        self,
        manager: Manager,
        is_written: Callable[[Any], bool],
        set_replica_rank: Callable[[int], None],
        *,
        all_ranks: bool = False,
    ) -> None:
        self._manager, self._is_written, self._set_replica_rank = manager, is_written, set_replica_rank
        self.all_ranks = all_ranks
        self.clear()

    def clear(self) -> None:
        """Forget the previous step's checkpoints, after a commit."""
        self.requested: set[str] = set()
        self.pending: dict[Any, Callable[[], None]] = {}
        self._election: WriterElection | None = None

    def on_healed(self) -> None:
        """Make this replica ineligible to write the checkpoints that were requested before it healed.

        ``self.pending`` must stay the same on all ranks, because it determines whether ``flush`` runs a
        collective. It is not cleared here, since some of the ranks may not have healed.
        """
        self.requested, self._election = set(), None

    def is_true_on_all_ranks(self, value: bool) -> bool:
        return all(all_gather_values(bool(value))) if self.all_ranks else bool(value)

    def elect(self) -> None:
        """Call ``set_replica_rank`` with this replica's index in the current quorum."""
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
        if self.pending and self.is_true_on_all_ranks(
            self._election is not None and self._election.must_write()
        ):
            assert self._election is not None
            self._set_replica_rank(0)
            self._election.has_written = True
            pending, self.pending = self.pending, {}
            with self._manager.pause_progress("checkpoint"):
                for write in pending.values():
                    write()

    def finish(self, timeout: timedelta) -> None:
        """Wait until the last checkpoint is written, then elect the replica that saves the final model."""
        election = self._election or WriterElection(self._manager)
        if self.pending and self._election is not None:
            election.await_writer(timeout)
        self.flush()
        self._set_replica_rank(0 if self.is_true_on_all_ranks(election.is_first_alive()) else election.rank)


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
