"""Assigns batches to a rank. They depend on the quorum, so fetching the first batch starts the step.

The job's samples form one sequence, which ``batch_order`` cuts into equal *shares*. A share has
``batches_per_step`` batches for each rank of one replica. A *place* (``BatchPosition``) names one of them.
After five steps with two replicas, the next step is divided like this::

                                   step_shares   own_shares of replica 0   of replica 1
    by default                     10, 11        10                        11
    a global batch of 3 shares     15, 16, 17    15, 16                    17

What the Manager calls a batch is one replica's *slot* in one step. In both rows, ``batches_committed()`` is
10, and ``batch_number()`` is 10 or 11. ``current_step()`` is 5, while ``steps_begun()`` counts this process's
attempts. The shares follow from the committed counters, so those of a discarded step are assigned again.

``ElasticSampler`` and ``StreamSchedule`` are the subclasses, and ``ElasticLoader`` calls ``take`` for each
batch.
"""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Iterator, Sequence

from procguard.adapters.torch.replicas.data.batch_order import BatchOrder, BatchPosition
from procguard.adapters.torch.replicas.data.global_batch import GlobalBatch
from procguard.adapters.torch.replicas.loop.state import Contribution, begin_step_for_batch, loop_of
from procguard.aliases import keep_old_names
from procguard.client.step.replica import Replica
from procguard.errors import ProcGuardError, UsageError

SEED_MAX = 2**32 - 1
NUM_PLACEHOLDERS = 16
"""A rank that skips a bad batch still runs backward, on a *placeholder* batch whose gradients are ignored.

The placeholder could be bad too, so each retry uses a different one.
"""

_log = logging.getLogger(__name__)


class BatchSchedule:
    """Tracks this rank's batches in the current step. Between steps, it describes the previous step.

    Args:
        data_description: extra text that identifies the data. It must be identical on all replicas.

    Attributes:
        step_shares: the shares that all replicas together train on.
        own_shares: the shares that this replica trains on.
        is_abandoned: set by ``epoch_passes`` if the loop abandoned the step. The next fetch starts another.
        skips_bad_batches: set by ``ElasticLoader``. If False, a batch that keeps failing raises an error.
        requested_epoch: the argument of ``set_epoch``, which shows that a script repeats a completed epoch.
        contributes: False if this rank is running on placeholder batches.
    """

    def __init__(
        self, manager: Replica, order: BatchOrder, global_batch_size: int | None, data_description: str
    ) -> None:
        _check(order)
        self.order = order
        self.manager = manager
        self.global_batch = (
            None if global_batch_size is None else GlobalBatch.from_size(global_batch_size, order)
        )
        loop_of(manager).data_ranks = order.group_world_size
        # Replicas on different releases compare this description, so keep its format stable.
        description = f"data: {order._replace(group_rank=0)}{data_description}"
        if global_batch_size is not None:
            description += f", global_batch_size={global_batch_size}"
        # ``require_alike`` returns a function that withdraws the description.
        weakref.finalize(self, manager.require_alike(description)).atexit = False
        self.step_places: list[BatchPosition] = []
        self.step_shares = range(0)
        self.own_shares: Sequence[int] = range(0)
        self.skips_bad_batches = False
        self.contributes = False
        self.requested_epoch: int | None = None
        self.is_abandoned = False
        self._assigned_step = 0
        """The ``steps_begun()`` to which ``step_places`` belongs, or 0 before the first step."""
        self._num_fetched = 0
        self._batches_committed_before_step = 0

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples have all been committed."""
        return self.order.epochs_before(self._shares_committed())

    def _shares_committed(self) -> int:
        if self.global_batch is None:
            return self.manager.batches_committed()
        return self.manager.current_step() * self.global_batch.shares + self._share_offset

    @property
    def _share_offset(self) -> int:
        """Corrects ``step * shares`` after skipped data, or a resume with another global batch size."""
        return getattr(self.manager, "share_offset", 0)  # torchft's Manager has none

    @property
    def step_ends_epoch(self) -> bool:
        """Whether the step contains the last sample of an epoch. Valid after the step's first fetch."""
        shares = self.step_shares
        return self.order.epochs_before(shares.stop) > self.order.epochs_before(shares.start)

    @property
    def samples_per_epoch(self) -> int | None:
        """The length of an epoch, or None for a stream."""
        return self.order.dataset_size

    @property
    def batches_in_step(self) -> int:
        """The number of batches assigned to this rank in the step."""
        return len(self.step_places)

    @property
    def batches_left(self) -> int:
        return len(self.step_places) - self._num_fetched

    @property
    def has_all_batches(self) -> bool:
        return not self.batches_left

    def places(self) -> Iterator[BatchPosition]:
        """Yield this rank's batch positions until the epoch ends. After a heal, that is the job's epoch."""
        epoch = self.epoch
        while self.is_serving_step() or self.epoch == epoch:
            place = self.take()
            epoch = self.epoch  # healing may have changed the epoch
            yield place

    def set_epoch(self, epoch: int) -> None:
        """Record the epoch, for loops written for ``DistributedSampler``. It does not affect the order."""
        self.requested_epoch = epoch

    def end_updates(self) -> None:
        """Commit a step that is still open after its last batch, because the loop skipped an optimizer."""
        if self.has_all_batches:
            loop_of(self.manager).end_updates()

    def rewind_step(self) -> None:
        self._num_fetched = 0

    def begin(self) -> None:
        """Start a step if none is in progress, and assign its batches. Raises if the loop skips any."""
        manager = self.manager
        self.end_updates()
        if not manager.is_in_step():
            self._check_last_step()
            begin_step_for_batch(manager)
        elif self.is_abandoned:
            begin_step_for_batch(manager)
        self.is_abandoned = False
        if manager.steps_begun() != self._assigned_step:
            self._enter_step()
        elif self.has_all_batches:
            raise UsageError(
                f"this step has had its {self.batches_in_step} batches ({self._option_for_errors}) and has "
                "not ended. Call step() on the wrapped optimizer after them: pass every optimizer to "
                "prepare(), and set batches_per_step to accumulate gradients. To skip an update, call "
                "zero_grad() and then step(). To read the data without training, loop over "
                "loader.original; if a DataLoader with workers reads ahead, wrap it in "
                "ElasticLoader; if the step was abandoned, start another with manager.start_quorum()"
            )

    def take(self) -> BatchPosition:
        """Return this rank's next position, and start a step for it if necessary."""
        self.begin()
        self._num_fetched += 1
        return self.step_places[self._num_fetched - 1]

    def after(self, place: BatchPosition, participants: int) -> BatchPosition:
        """Predict the position that follows ``place``, for prefetching."""
        if self.global_batch is None:
            return self.order.after(place, participants)
        offset = self._share_offset
        return BatchPosition(self.global_batch.next_share(place.share - offset, participants) + offset)

    @property
    def _option_for_errors(self) -> str:
        return "batches_per_step" if self.global_batch is None else "its part of global_batch_size"

    def is_serving_step(self) -> bool:
        """Return whether a step is in progress and has fetched a batch.

        A step that has not fetched a batch yet does not count, because it may belong to the next epoch.
        """
        return (
            self._num_fetched > 0
            and self.manager.is_in_step()
            and self.manager.steps_begun() == self._assigned_step
        )

    def _enter_step(self) -> None:
        """Divide a new step's shares among its replicas, and set the weight of this replica's gradients."""
        manager = self.manager
        # None if the quorum has assigned no data to this replica.
        own_slot = manager.batch_number()
        if own_slot is not None and not manager.is_participating():
            manager.report_error(
                ProcGuardError("this replica could not heal, and its samples would be skipped")
            )
        bad_slots = self._bad_batches()
        first_slot = manager.batches_committed()
        self._batches_committed_before_step = first_slot
        self._assigned_step = manager.steps_begun()
        self._num_fetched = 0
        participants = max(1, manager.num_participants())
        if self.global_batch is None:
            num_shares = participants
            first_share = first_slot
        else:
            num_shares = self.global_batch.shares
            first_share = self._shares_committed()
        self.step_shares = range(first_share, first_share + num_shares)

        def shares_of(slot: int) -> Sequence[int]:
            return self._divide(slot - first_slot, participants)

        shares = range(0) if own_slot is None else shares_of(own_slot)
        self.own_shares = shares
        self.contributes = bool(shares) and own_slot not in bad_slots
        # By default, all replicas have equal weights. Unequal or skipped shares need explicit ones.
        if self.global_batch is not None or bad_slots:
            all_shares = self._divide(index=0, participants=1)
            counted = len(all_shares) - sum(len(shares_of(slot)) for slot in bad_slots)
            weight = len(shares) / counted if self.contributes else 0.0
            loop_of(manager).contribution = Contribution(
                step=self._assigned_step,
                weight=weight,
                loss_fraction=weight,
                is_required=self.global_batch is not None,
            )
        # A replica without samples still needs one backward pass to take part in the reduction.
        if not self.contributes:
            # If one of the step's own shares is bad, take the placeholder from beyond the step.
            placeholder = (
                self.step_shares.stop + self._assigned_step % NUM_PLACEHOLDERS if bad_slots else first_share
            )
            shares = range(placeholder, placeholder + 1)
        self.step_places = [
            BatchPosition(share, part) for share in shares for part in range(self.order.batches_per_step)
        ]

    def _divide(self, index: int, participants: int) -> Sequence[int]:
        """Return the shares of the step that replica ``index`` trains on."""
        part = GlobalBatch(len(self.step_shares)).shares_for(0, index, participants)
        return self.step_shares[part.start : part.stop]

    def _bad_batches(self) -> dict[int, str]:
        """Return this step's batches that have repeatedly caused failures, as ``{batch number: reason}``."""
        query = getattr(self.manager, "bad_batches", None)
        bad: dict[int, str] = {} if query is None else query(suspected=self.skips_bad_batches)
        if bad and not self.skips_bad_batches:
            raise UsageError(
                f"{'; '.join(bad.values())}. Fix or remove these samples, pass skip_bad_batches=True to "
                "prepare() or ElasticLoader, or call reduce_gradients() on the model instead of backward() "
                "for such a batch. If the optimizer itself handles NaN, pass on_nonfinite='ignore'"
            )
        for reason in bad.values():
            _log.warning("Skipping a batch: %s", reason)
        return bad

    def _check_last_step(self) -> None:
        """Raise ``UsageError`` if the loop has left out batches of the previous step."""
        manager = self.manager
        if self._assigned_step and manager.steps_begun() != self._assigned_step:
            raise UsageError(
                "a step was started after its batch was taken, or without a batch. Taking a batch "
                "starts the step; otherwise call manager.start_quorum() before it. "
                "Optimizer.zero_grad() may come after it"
            )
        # Leaving out batches is harmless if the step was discarded, because they are assigned again.
        if self.batches_left and manager.batches_committed() > self._batches_committed_before_step:
            raise UsageError(
                f"the last step took {self._num_fetched} of its {self.batches_in_step} batches "
                f"({self._option_for_errors}); the others would be skipped in this epoch. To abandon a "
                "step, for example after an error in a batch, call manager.report_error(error) and then "
                "optimizer.step()"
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


keep_old_names(__name__)
