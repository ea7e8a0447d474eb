"""Creates the ``Manager`` for a framework's ``Trainer``, and elects the replica that writes checkpoints."""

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

from procguard.adapters.torch.group import ProcessGroupGloo, ProcessGroupNCCL, TorchProcessGroup
from procguard.adapters.torch.rank_values import all_gather_values
from procguard.adapters.torch.training_manager import TrainingManager
from procguard.client.manager import Manager
from procguard.wire.messages import STOP_DEADLINE_S

DEFAULT_TIMEOUT = timedelta(minutes=10)
"""The default timeout. It is long because peers wait while a trainer evaluates or writes checkpoints.

A crash is reported to the peers immediately, regardless of this timeout.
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
    """Join the job. The replica heals before it fetches a batch, so that the trainer's counters are current.

    Args:
        pg: the process group. Default: NCCL on a GPU and Gloo otherwise.
        replica_local_keys: the state keys of values that each replica computes from its own batches, such as
            logged losses. ``check_state_every`` ignores them.
        may_differ: the state keys whose values are specific to each replica. Healing does not overwrite them.
        arguments: additional ``Manager`` arguments, which override the defaults set here.
    """
    own: dict[str, Any] = {"timeout": DEFAULT_TIMEOUT, "use_async_quorum": False}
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
    """Return an NCCL group for a CUDA device, and a Gloo group otherwise."""
    return ProcessGroupNCCL() if device.type == "cuda" else ProcessGroupGloo()


def resume(manager: Manager, saved: dict[str, int]) -> None:
    """Continue from a saved ``Manager.state_dict``.

    If another replica is already training, this replica heals from it, even if both are at the same step. The
    other replica's callbacks may have unfrozen layers, and a checkpoint does not record which layers are
    frozen.
    """
    manager.load_state_dict(saved | {"committed_in": min(saved.get("committed_in", 0), 0)})


@contextmanager
def evaluation(manager: Manager, device: torch.device) -> Iterator[None]:
    """Give all replicas the same random numbers during an evaluation, and pause ``progress_timeout``.

    Each replica's callbacks and schedulers act on that replica's evaluation results, so the results must
    match. Token masking and text generation use random number generators, which training has advanced
    differently on each replica. The generators are restored afterward, so that training is not affected.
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
    """Elects the replica that writes a step's output: the first quorum member that has not exited.

    Create an election when there is output to write. The output stays the same until the next step commits,
    so another replica can take over if the writer exits. A writer is replaced only after its exit has been
    reported. A replica that is merely missing from the next quorum may still be writing.

    Args:
        is_written: returns whether the output is complete. A writer's graceful exit does not prove that.
    """

    def __init__(self, manager: Manager, is_written: Callable[[], bool] = lambda: False) -> None:
        self._manager = manager
        self._is_written = is_written
        me = manager.replica_id()
        self._before = [*takewhile(lambda each: each.replica_id != me, manager.members())]
        self.has_written = False
        """Whether this replica has written the output. The caller sets it."""

    @property
    def rank(self) -> int:
        """The number of replicas that precede this one in the quorum's member list."""
        return len(self._before)

    def must_write(self) -> bool:
        """Return whether this replica must write, because all preceding replicas exited without writing."""
        if not self._before:
            return True
        return all(self._has_exited(each) for each in self._before) and not self._is_written()

    def is_first_alive(self) -> bool:
        """Return whether this replica is responsible for logs and for files saved after training.

        A replica that left gracefully keeps that responsibility, because it has saved the files or is saving
        them.
        """
        return self.has_written or all(self._has_exited(each, failures_only=True) for each in self._before)

    def await_writer(self, timeout: timedelta) -> None:
        """After the last step, wait until the output is written or this replica must write it.

        Call this before leaving the job, because a replica that has left receives no failure notifications.
        """
        if self._manager.should_stop():
            timeout = min(timeout, timedelta(seconds=STOP_DEADLINE_S))
        deadline = time.monotonic() + timeout.total_seconds()
        with self._manager.pause_progress("another replica writes the last checkpoint"):
            while not (self.must_write() or self._is_written()):
                if not self._manager.hears_of_peers() or time.monotonic() > deadline:
                    return
                time.sleep(POLL_S)

    def _has_exited(self, peer: Any, *, failures_only: bool = False) -> bool:
        """Return whether a peer has exited. With ``failures_only``, a graceful exit does not count."""
        for notice in self._manager.failures():
            is_its = notice.replica_id == peer.replica_id and notice.incarnation >= peer.incarnation
            if is_its and not (failures_only and notice.left_in_good_order):
                return True
        present = [(each.replica_id, each.incarnation) for each in self._manager.members()]
        return not self._manager.hears_of_peers() and (peer.replica_id, peer.incarnation) not in present


class CheckpointWriter:
    """Ensures that one elected replica writes each checkpoint.

    The other replicas keep the write pending until the next commit, in case the writer fails.

    Args:
        is_written: whether a path holds a complete checkpoint of the current step.
        on_rank: receives this replica's index in the quorum. The replica with index 0 writes and logs.
        all_ranks: whether writing is a collective. All ranks of the replica must then make the same calls.
    """

    def __init__(
        self,
        manager: Manager,
        is_written: Callable[[Any], bool],
        on_rank: Callable[[int], None],
        *,
        all_ranks: bool = False,
    ) -> None:
        self._manager, self._is_written, self._on_rank = manager, is_written, on_rank
        self.all_ranks = all_ranks
        self.clear()

    def clear(self) -> None:
        """Forget the previous step's checkpoints, after a commit."""
        self.requested: set[str] = set()
        self.pending: dict[Any, Callable[[], None]] = {}
        self._election: WriterElection | None = None

    def healed(self) -> None:
        """After healing, stop this replica from writing the pending checkpoints.

        They stay in ``pending``, so that ``flush`` makes the same collectives as on ranks that did not heal.
        """
        self.requested, self._election = set(), None

    def agree(self, value: bool) -> bool:
        """Return whether a value is true on all ranks that write together."""
        return all(all_gather_values(bool(value))) if self.all_ranks else bool(value)

    def elect(self) -> None:
        """Pass this replica's position in the current quorum to ``on_rank``."""
        self._on_rank(WriterElection(self._manager).rank)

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

        Call before waiting for a quorum, and again before a commit, because a failure notification may arrive
        after the quorum that excludes the failed writer.
        """
        if self.pending and self.agree(self._election is not None and self._election.must_write()):
            assert self._election is not None
            self._on_rank(0)
            self._election.has_written = True
            pending, self.pending = self.pending, {}
            with self._manager.pause_progress("checkpoint"):
                for write in pending.values():
                    write()

    def finish(self, timeout: timedelta) -> None:
        """Wait for the last checkpoint, and choose the replica that saves files after training."""
        election = self._election or WriterElection(self._manager)
        if self.pending and self._election is not None:
            election.await_writer(timeout)
        self.flush()
        self._on_rank(0 if self.agree(election.is_first_alive()) else election.rank)


def exists_uncached(path: Path) -> bool:
    """Return whether a path exists, even if another replica has just created it on NFS.

    Listing the directory bypasses NFS's cache, which may report the path as missing for up to a minute.
    """
    try:
        return path.name in os.listdir(path.parent)
    except FileNotFoundError:
        return False


def warn_of_nothing_saved(where: Any) -> None:
    """Warn that another replica is to write ``where``, and that this replica cannot detect if it fails."""
    _log.warning(
        "This replica does not write %s: the first replica that finished training does. If "
        "that replica has failed since, use the last checkpoint",
        where,
    )
