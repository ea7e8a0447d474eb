"""Decides which batches of the job a rank takes in each step.

The step's quorum assigns the batches, so taking the first batch starts the step.
"""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Protocol

from procguard.adapters.torch.batch_order import BatchOrder, Place
from procguard.adapters.torch.global_batch import GlobalBatch
from procguard.adapters.torch.loop import Share, begin_step_for_batch, loop_of
from procguard.errors import ProcGuardError, UsageError

SEED_MAX = 2**32 - 1
PLACEHOLDERS = 16
"""The number of different placeholder batches.

A rank that skips a failing batch still needs a backward pass. It runs that pass on a *placeholder*: another
batch, whose gradients are ignored. Each retry of the step uses the next placeholder.
"""

_log = logging.getLogger(__name__)


class Steps(Protocol):
    """The Manager methods that data loading uses."""

    def start_quorum(self) -> None: ...

    def is_in_step(self) -> bool: ...

    def steps_begun(self) -> int: ...

    def current_step(self) -> int: ...

    def batches_committed(self) -> int: ...

    def batch_number(self) -> int | None: ...

    def num_participants(self) -> int: ...

    def is_participating(self) -> bool: ...

    def report_error(self, error: Exception) -> None: ...

    def require_alike(self, description: str) -> Callable[[], None]: ...


class BatchSchedule:
    """Tracks the batches of the current step, independently of where their samples come from.

    The samples are divided into consecutively numbered *shares*. A replica trains on one share per step. With
    a fixed global batch, it may get several shares or none.

    Args:
        data: text that describes the data beyond ``order``. It must be the same on all replicas.

    Attributes:
        order: the dataset size, batch size, seed and other parameters of the sample order.
        global_batch: how a fixed global batch is divided, or None if it grows with the number of replicas.
        step_places: the positions of this rank's batches in the latest step.
        step_shares: the share numbers of all replicas in the latest step.
        own_shares: the share numbers of this replica in the latest step.
        skips_bad_batches: leave out batches on which steps keep failing, instead of raising an error.
        is_abandoned: the step in progress was abandoned, so taking the next batch starts a new step.
        requested_epoch: the argument of ``set_epoch``, until the next loop over the data begins.
        contributes: False if the batches of the latest step are placeholders whose gradients do not count.
    """

    def __init__(self, manager: Steps, order: BatchOrder, global_batch_size: int | None, data: str) -> None:
        _check(order)
        self.order = order
        self.manager = manager
        self.global_batch = None if global_batch_size is None else GlobalBatch.of(global_batch_size, order)
        loop_of(manager).data_ranks = order.group_world_size
        # Replicas of different releases compare this text, so it must not change for the default options.
        description = f"data: {order._replace(group_rank=0)}{data}"
        if global_batch_size is not None:
            description += f", global_batch_size={global_batch_size}"
        weakref.finalize(self, manager.require_alike(description)).atexit = False
        self.step_places: list[Place] = []
        self.step_shares = self.own_shares = range(0)
        self.skips_bad_batches = False
        self.contributes = False
        self.requested_epoch: int | None = None
        self.is_abandoned = False
        self._step = 0
        """The Manager's ``steps_begun()`` when the latest step's batches were assigned."""
        self._taken = 0
        """The number of batches that this rank has taken in the latest step."""
        self._committed_before = 0
        """The number of batches that the job had committed before the latest step."""

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples have all been committed."""
        if self.global_batch is None:
            return self.order.epochs_before(self.manager.batches_committed())
        return self.order.epochs_before(self.manager.current_step() * self.global_batch.shares)

    @property
    def step_ends_epoch(self) -> bool:
        """Whether the latest step contains an epoch's last sample. Valid once the step has taken a batch."""
        shares = self.step_shares
        return self.order.epochs_before(shares.stop) > self.order.epochs_before(shares.start)

    @property
    def samples_per_epoch(self) -> int | None:
        """The length of an epoch, or None for a stream."""
        return self.order.dataset_size

    @property
    def batches_in_step(self) -> int:
        """The number of batches that this rank takes in the latest step."""
        return len(self.step_places)

    @property
    def batches_left(self) -> int:
        """The number of batches that the latest step has yet to take."""
        return len(self.step_places) - self._taken

    @property
    def has_all_batches(self) -> bool:
        """Whether the latest step has taken all of its batches."""
        return not self.batches_left

    def places(self) -> Iterator[Place]:
        """Yield the positions of this rank's batches until the end of the epoch.

        A replica that heals continues in its peers' epoch. If it heals at the end of a step, its training
        loop may start iterating over the loader twice in that epoch.
        """
        epoch = self.epoch
        while self.is_serving_step() or self.epoch == epoch:
            place = self.take()
            epoch = self.epoch  # the peers' epoch, if this replica has healed
            yield place

    def set_epoch(self, epoch: int) -> None:
        """Record the epoch, for loops written for ``DistributedSampler``. It does not affect the order."""
        self.requested_epoch = epoch

    def end_updates(self) -> None:
        """Commit the step if it has taken all its batches but only some of the optimizers have stepped."""
        if self.has_all_batches:
            loop_of(self.manager).end_updates()

    def give_back(self) -> None:
        """Serve this step's batches again."""
        self._taken = 0

    def begin(self) -> None:
        """Start a step if none is in progress, and assign its batches.

        Raises:
            UsageError: the previous step skipped batches, or this step already has all of its batches.
            QuorumTimeout: no quorum formed in time.
        """
        manager = self.manager
        self.end_updates()
        if not manager.is_in_step():
            self._check_last_step()
            begin_step_for_batch(manager)
        elif self.is_abandoned:
            begin_step_for_batch(manager)
        self.is_abandoned = False
        if manager.steps_begun() != self._step:
            self._enter_step()
        elif self.has_all_batches:
            raise UsageError(
                f"this step has had its {self.batches_in_step} batches ({self._option}) and has not ended. "
                "Call step() on the wrapped optimizer after them: pass every optimizer to prepare(), and set "
                "batches_per_step to accumulate gradients. To read the data without training, loop over "
                "loader.original; if a DataLoader with workers reads ahead, wrap it in ElasticLoader; if the "
                "step was abandoned, start another with manager.start_quorum()"
            )

    def take(self) -> Place:
        """Start a step if none is in progress, and return the position of the next batch."""
        self.begin()
        self._taken += 1
        return self.step_places[self._taken - 1]

    def after(self, place: Place, participants: int) -> Place:
        """Predict this rank's batch after ``place``, assuming the same ``participants`` replicas remain."""
        if self.global_batch is None:
            return self.order.after(place, participants)
        return Place(self.global_batch.after(place.share, participants))

    @property
    def _option(self) -> str:
        return "batches_per_step" if self.global_batch is None else "its part of global_batch_size"

    def is_serving_step(self) -> bool:
        """Return whether a step is in progress and has taken a batch.

        A step that has not taken a batch yet may belong to the next epoch.
        """
        return self._taken > 0 and self.manager.is_in_step() and self.manager.steps_begun() == self._step

    def _enter_step(self) -> None:
        manager = self.manager
        number = manager.batch_number()
        if number is not None and not manager.is_participating():
            manager.report_error(
                ProcGuardError("this replica could not heal, and its samples would be skipped")
            )
        bad = self._bad_batches()
        first = self._committed_before = manager.batches_committed()
        self._step, self._taken = manager.steps_begun(), 0
        participants = max(1, manager.num_participants())
        if self.global_batch is None:
            division, start = GlobalBatch(participants), first
        else:
            division, start = self.global_batch, manager.current_step() * self.global_batch.shares
        self.step_shares = range(start, start + division.shares)

        def shares_of(batch_number: int) -> range:
            part = division.part(0, batch_number - first, participants)
            return range(start + part.start, start + part.stop)

        self.own_shares = shares = range(0) if number is None else shares_of(number)
        self.contributes = bool(shares) and number not in bad
        if self.global_batch is not None or bad:
            counted = division.shares - sum(len(shares_of(each)) for each in bad)
            weight = len(shares) / counted if self.contributes else 0.0
            loop_of(manager).share = Share(self._step, weight, weight, self.global_batch is not None)
        # A replica without samples still needs one backward pass to take part in the reduction.
        if not self.contributes:
            placeholder = self.step_shares.stop + self._step % PLACEHOLDERS if bad else start
            shares = range(placeholder, placeholder + 1)
        self.step_places = [
            Place(share, part) for share in shares for part in range(self.order.batches_per_step)
        ]

    def _bad_batches(self) -> dict[int, str]:
        """Return this step's batches that keep causing failures, as a map from batch number to reason."""
        query = getattr(self.manager, "bad_batches", None)
        bad: dict[int, str] = {} if query is None else query(suspected=self.skips_bad_batches)
        if bad and not self.skips_bad_batches:
            raise UsageError(
                f"{'; '.join(bad.values())}. Fix or remove these samples, pass skip_bad_batches=True to "
                "prepare() or ElasticLoader, or call reduce_gradients() on the model instead of backward() "
                "for such a batch"
            )
        for reason in bad.values():
            _log.warning("Skipping a batch: %s", reason)
        return bad

    def _check_last_step(self) -> None:
        manager = self.manager
        if self._step and manager.steps_begun() != self._step:
            raise UsageError(
                "a step was started after its batch was taken, or without a batch. Taking a batch "
                "starts the step; otherwise call manager.start_quorum() before it. "
                "Optimizer.zero_grad() may come after it"
            )
        if self.batches_left and manager.batches_committed() > self._committed_before:
            raise UsageError(
                f"the last step took {self._taken} of its {self.batches_in_step} batches ({self._option}); "
                "the others would be skipped in this epoch. To abandon a step, for example after an error "
                "in a batch, call manager.report_error(error) and then optimizer.step()"
            )


def batch_order(
    size: int,
    batch_size: int,
    batches_per_step: int,
    rank: int | None,
    ranks: int | None,
    shuffle: bool,
    seed: int,
) -> BatchOrder:
    """Build a ``BatchOrder``. ``rank`` defaults to ``$RANK``, and ``ranks`` to ``$WORLD_SIZE``."""
    rank = int(os.environ.get("RANK", "0")) if rank is None else rank
    ranks = int(os.environ.get("WORLD_SIZE", "1")) if ranks is None else ranks
    return BatchOrder(size, batch_size, batches_per_step, rank, ranks, shuffle, seed)


def _check(order: BatchOrder) -> None:
    for name in ("dataset_size", "batch_size", "batches_per_step", "group_world_size"):
        if getattr(order, name) < 1:
            raise UsageError(f"{name} is {getattr(order, name)}; it must be at least 1")
    if not 0 <= order.group_rank < order.group_world_size:
        raise UsageError(
            f"group_rank {order.group_rank} of group_world_size {order.group_world_size} is out of "
            "range; ranks start at 0"
        )
    if not 0 <= order.seed <= SEED_MAX:
        raise UsageError(f"seed is {order.seed}; use a value from 0 to {SEED_MAX}")
