"""Commits each training step atomically across all optimizers of one ``prepare`` call.

Each ``PreparedOptimizer`` passes its ``step`` call here. The last optimizer to step runs the commit, and
updates only if that succeeds. An earlier one updates immediately, because the rest of the step may need its
result, as a GAN's generator needs the updated discriminator. ``Updates`` first takes a backup, which a failed
commit restores.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim.lr_scheduler import ExponentialLR, StepLR

from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.torch.replicas.verification.duplicate_data import DuplicateData
from procguard.adapters.torch.replicas.wrappers.discovered_state import DiscoveredState
from procguard.adapters.torch.replicas.wrappers.updates import Updates
from procguard.errors import UsageError

UPDATES_MAX = 1000
"""The maximum number of ``step`` calls on one optimizer within a single training step."""
DECAY_WARNING_FACTOR = 1e-3
"""A decay to this fraction within the first epoch suggests a per-epoch scheduler that steps per batch."""

_log = logging.getLogger(__name__)


class PreparedStep:
    """The commit logic that all optimizers of one ``prepare`` call share.

    ``discovered`` has the schedulers that the script steps itself. ``duplicates`` warns if all replicas train
    on the same batches.
    """

    def __init__(
        self,
        manager: TrainingManager,
        models: Sequence[Any],
        optimizers: Sequence[Any],
        sampler: BatchSchedule | None,
        discovered: DiscoveredState,
        duplicates: DuplicateData | None,
    ) -> None:
        self._manager = manager
        self.models = models
        self.sampler = sampler
        self.discovered = discovered
        self.optimizers: list[Any] = []
        self._updates = Updates(optimizers)
        self._deferred: list[Callable[[], None]] | None = None
        """During ``step_all``, the updates that wait for the commit."""
        self._duplicates = duplicates
        self._checks_lr_decay = sampler is not None
        self._mismatches = 0
        # A loop may skip an optimizer and so leave the step open. Through this reference, the end of the
        # iteration calls ``end``, and ``LoopDriver`` calls ``roll_back``.
        if len(optimizers) > 1:
            loop_of(manager).prepared_step = weakref.ref(self)

    @property
    def has_updates(self) -> bool:
        return bool(self._updates.counts)

    def step(self, optimizer: Any, update: Callable[[], None]) -> bool:
        """Handle one optimizer's ``step`` call. Return whether its weight ``update`` was applied."""
        manager = self._manager
        index = self.optimizers.index(optimizer)
        if not self.has_updates:
            self.discovered.before_update()
        is_last = self._updates.record_step(index)
        if self._deferred is not None:
            self._deferred.append(update)
            return False
        if is_last:
            return self._commit(update)
        if self._updates.counts[index] > UPDATES_MAX:
            raise UsageError(
                f"optimizer {index} has stepped {UPDATES_MAX} times while another has not, so the step never "
                "ends; mark the iterations with: for step in manager.steps(n)"
            )
        # Neither a failed step nor a joining replica's warm-up (*rehearsal*) commits, so skip its update.
        if manager.errored() is not None or manager.is_rehearsing():
            return False
        # A background thread may still be copying the weights of the previous step.
        manager.await_snapshot()
        self._updates.back_up(index)
        update()
        return True

    def step_all(self) -> bool:
        """Commit first, and then update with all optimizers. A script calls this to avoid the backups."""
        updates: list[Callable[[], None]] = []
        self._deferred = updates
        try:
            for optimizer in self.optimizers:
                optimizer.step()
        finally:
            self._deferred = None
        return self._commit(*updates)

    def end(self) -> None:
        """Commit a step in which only some of the optimizers have stepped."""
        if self.has_updates and self._manager.is_in_step():
            self._commit()

    def roll_back(self) -> None:
        self._updates.end(committed=False)

    def _commit(self, *updates: Callable[[], None]) -> bool:
        """Try to commit. On success, apply ``updates`` and advance the schedulers."""
        manager = self._manager
        sampler = self.sampler
        stepped = list(self._updates.counts)
        epoch = 0 if sampler is None else sampler.epoch
        committed = False
        try:
            self.discovered.sync_plateau_schedulers()
            if self._duplicates is not None:
                self._duplicates.compare()
            committed = manager.should_commit()
        finally:
            self._updates.end(committed=committed)
        if not committed:
            self._check_mismatch()
            return False
        loop_of(manager).models.on_commit()
        for update in updates:
            update()
        epochs = 0 if sampler is None else sampler.epoch - epoch
        for index, optimizer in enumerate(self.optimizers):
            optimizer.advance_scheduler(steps=1 if index in stepped else 0, epochs=epochs)
        if self._checks_lr_decay:
            self._checks_lr_decay = not (epoch or epochs or self._warn_if_lr_decays_fast())
        return True

    def _check_mismatch(self) -> None:
        """Raise on repeated mismatches. Discarding them would silently skip an optimizer's updates."""
        if len(self.optimizers) > 1 and (current := self._manager._round) and current.has_own_mismatch:
            # A commit does not reset the count, because replicas that choose their optimizers independently
            # still agree in many steps.
            self._mismatches += 1
            # Tolerate the first mismatch. It can also mean that a peer has finished training, and is running
            # a different collective to verify the final weights.
            if self._mismatches > 1:
                raise UsageError(
                    f"the replicas updated different models in step {self._manager.current_step()}. Choose "
                    "the optimizers of an iteration by the index of loader.enumerate() or by "
                    "manager.current_step(), not by enumerate(loader), a loss or a random number"
                )

    def _warn_if_lr_decays_fast(self) -> bool:
        for optimizer in self.optimizers:
            scheduler = optimizer.scheduler
            if optimizer.scheduler_interval == "step" and isinstance(scheduler, (StepLR, ExponentialLR)):
                decays = scheduler.last_epoch // getattr(scheduler, "step_size", 1)
                if scheduler.gamma < 1 and scheduler.gamma**decays < DECAY_WARNING_FACTOR:
                    _log.warning(
                        "%s has reduced the learning rate %g-fold within the first epoch, because prepare() "
                        "advances it per step. For a per-epoch schedule, pass scheduler_interval='epoch'",
                        type(scheduler).__name__,
                        1 / DECAY_WARNING_FACTOR,
                    )
                    return True
        return False
