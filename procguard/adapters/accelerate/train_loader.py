"""The training data loader that ``Accelerator.prepare`` returns.

``ElasticLoader`` supplies the batches and the job's epoch. This class tracks the epoch that the script
believes it is in. Say that a replica restarts and *heals* (loads a peer's state) while the job is in epoch 3.
What its first pass over the loader stands for depends on the script's loop::

    for step in manager.steps(n)         epoch 3, like every pass, since there is no epoch loop
    for epoch in loader.epochs(n)        epoch 3, where that iterator begins
    after load_state() or set_epoch()    the loaded or given epoch
    for epoch in range(start_epoch, n)   ``start_epoch``, which ``driver`` reads from the loop's variable
    for epoch in range(n)                epoch 0, so the first three passes are empty

``loop_of(manager)`` has that ``driver``, and ``guesses``, which only logs warnings here.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from accelerate.utils import send_to_device

from procguard.adapters.torch import ElasticLoader
from procguard.adapters.torch.replicas.loop.guesses import may_be_epoch_counter
from procguard.adapters.torch.replicas.loop.position import Counting
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.errors import UsageError

_log = logging.getLogger(__name__)


class Rates(NamedTuple):
    """The positions of the prepared schedulers, and the learning rates."""

    positions: list[Any]
    learning_rates: list[float]


class TrainLoader:
    """A loader that keeps the script's epoch loop in sync with the other replicas.

    A restarted replica runs its ``for epoch in range(...)`` loop from the beginning. The loader yields
    nothing for the epochs that the job has already completed, so the loop catches up with the other replicas.

    Args:
        replicas: the expected number of replicas, from which ``len()`` is computed.

    Attributes:
        source: the user's ``DataLoader``.
        is_catching_up: whether the script's loop is in an epoch that the job has already completed.
    """

    def __init__(
        self,
        accelerator: Any,
        source: Any,
        replicas: int,
        move_to_device: bool,
        read_rates: Callable[[], Rates],
    ) -> None:
        self._accelerator = accelerator
        self._replicas = replicas
        self._move_to_device = move_to_device
        self.source = source
        self._read_rates = read_rates
        self.is_catching_up = False
        self._elastic: ElasticLoader | None = None
        self._next_epoch = 0
        """The epoch that the script's next loop over this loader stands for."""
        self._uses_epochs_iterator = False
        self._is_told_epoch = False
        """Whether ``set_epoch`` has been called, which makes guessing unnecessary."""
        self._has_looped = False
        self._has_loaded_state = False
        self._registered_state: Callable[[], Any] = list
        """Returns the state of the objects passed to ``register_for_checkpointing``."""
        self._iterator: Callable[[], Any] = lambda: None
        self._rates: Rates | None = None
        """The result of ``_read_rates`` just before the code that a restarted script repeats."""

    def connect(self, elastic: ElasticLoader, registered_state: Callable[[], Any]) -> None:
        """Attach the loader that ``prepare()`` has created, once the replica has joined the job."""
        self._elastic = elastic
        self._registered_state = registered_state
        order = elastic.sampler.order
        batches = -(-order.dataset_size // (order.batch_size * order.group_world_size * self._replicas))
        syncs_at_end = self._accelerator.gradient_state.sync_with_dataloader
        if syncs_at_end and batches % order.batches_per_step and not elastic.is_streaming:
            _log.warning(
                "An epoch has %d batches per rank, which gradient_accumulation_steps=%d does not divide. "
                "Accelerate would end it with a smaller step, but ProcGuard fills that step from the next "
                "epoch, so the job may have fewer steps. To fix their number, count with manager.steps(n)",
                batches,
                order.batches_per_step,
            )

    def on_state_loaded(self) -> None:
        """Continue at the loaded epoch.

        The script has called ``load_state``, so it restores its own counters too.
        """
        self._has_loaded_state = True
        self._rates = None
        self.set_epoch(self.epoch)

    @property
    def elastic(self) -> ElasticLoader:
        """The loader that divides the data among replicas."""
        if self._elastic is None:
            raise UsageError(
                "the first DataLoader passed to prepare() is the training data, which requires a prepared "
                "model and optimizer; prepare them first. To only evaluate, use accelerate.Accelerator"
            )
        return self._elastic

    @property
    def dataset(self) -> Any:
        return self.source.dataset

    @property
    def batch_size(self) -> int | None:
        """Samples per batch on one rank."""
        size: int | None = self.source.batch_size
        return size

    @property
    def unprepared_length(self) -> int | None:
        """``len()`` of the user's loader, or None if it has none."""
        try:
            return len(self.source)
        except TypeError:
            return None

    @property
    def epoch(self) -> int:
        """The number of epochs that the job has completed."""
        return self.elastic.epoch

    @property
    def is_in_last_skipped_epoch(self) -> bool:
        """Whether the script has skipped all completed epochs but has not started training yet."""
        return self._next_epoch >= self.epoch and not self._accelerator.manager.steps_begun()

    def __len__(self) -> int:
        """Return the number of batches per epoch, assuming the expected number of replicas.

        If ``global_batch_size`` is set, return the number of steps per epoch instead.
        """
        sampler = self.elastic.sampler
        if self.elastic.is_streaming:
            raise TypeError("a stream has no length")
        # A step has ``shares * share_size`` samples. Each replica takes one share, unless the global batch
        # fixes their number.
        shares = self._replicas if sampler.global_batch is None else sampler.global_batch.shares
        order = sampler.order
        return -(-order.dataset_size // (order.share_size * shares)) * order.batches_per_step

    def set_epoch(self, epoch: int) -> None:
        self._next_epoch = epoch
        self._is_told_epoch = True

    def epochs(self, count: int) -> Iterator[int]:
        """Like ``range(count)``, but skips completed epochs and ends early if training is asked to stop."""
        self._uses_epochs_iterator = True
        loop_of(self._accelerator.manager).driver.on_counted_loop()
        while self.epoch < count and not self._has_stopped():
            self.set_epoch(self.epoch)
            self._rates = self._read_rates()
            yield self.epoch

    def _has_stopped(self) -> bool:
        self._accelerator.manager.exit_if_stopped()
        return bool(self._accelerator.manager.should_stop())

    def __iter__(self) -> Iterator[Any]:
        batches = self._batches()
        self._iterator = weakref.ref(batches)
        return batches

    def _batches(self) -> Iterator[Any]:
        """Yield the batches of the script's next epoch, or none if the job has completed it."""
        accelerator = self._accelerator
        elastic = self.elastic
        loop = loop_of(accelerator.manager)
        # A script that counts steps has no epoch loop that must catch up.
        if loop.position.uses_steps:
            self._next_epoch = elastic.epoch
        elif loop.driver.can_restart:
            # The job has peers or checkpoints, so a restart can continue in mid-training. That would reset a
            # ``zip`` or ``cycle`` around this loader, and repeat the code between two epochs.
            loop.guesses.check_wrappers(self._iterator(), uses_steps=False, has_enumerate=False)
            self._warn_if_rates_changed()
        is_epoch_known = loop.position.uses_steps or self._uses_epochs_iterator or self._has_loaded_state
        if not is_epoch_known:
            self._follow_own_loop()
        epoch = min(self._next_epoch, elastic.epoch)  # repeat an epoch that the loop left unfinished
        self._next_epoch = epoch + 1
        self.is_catching_up = elastic.epoch != epoch
        while self._must_finish_step or (elastic.epoch == epoch and not self._has_stopped()):
            # The step has had all its batches but is still open, so the script has not stepped its optimizer.
            if elastic.sampler.is_serving_step() and elastic.sampler.has_all_batches:
                raise UsageError(
                    "the training loader's last batch was not trained on; call accelerator.backward(loss) "
                    "and optimizer.step() for each batch. To only look at the data, read loader.source, as "
                    "in next(iter(loader.source))"
                )
            accelerator.begin_step()  # may heal, which can change the epoch
            if elastic.epoch != epoch:
                if not self._uses_epochs_iterator:
                    # A plain loop catches up through empty passes, as it does after any restart.
                    self.is_catching_up = True
                    return
                # ``epochs()`` spares the script empty passes, so it still gets this step's batches. But its
                # code for the new epoch has not run, so discard the step. The second heal undoes what the
                # code between the epochs does to the state that was just loaded.
                accelerator.manager.heal_again(f"the job has moved on to epoch {elastic.epoch}")
            batch = elastic.take()
            accelerator.sync_gradients = elastic.sampler.has_all_batches
            if self._move_to_device:
                batch = send_to_device(batch, accelerator.device, non_blocking=accelerator.non_blocking)
            yield batch
            # Healing during a failed step can move this replica to a later epoch than the script's loop.
            self.is_catching_up = accelerator.step_failed and elastic.epoch != epoch
        self._rates = self._read_rates()

    def _warn_if_rates_changed(self) -> None:
        """Warn if the script has changed a learning rate between two epochs, without a scheduler."""
        before = self._rates
        self._rates = None
        if before is None:
            return
        now = self._read_rates()
        if before.positions == now.positions and before.learning_rates != now.learning_rates:
            loop_of(self._accelerator.manager).guesses.on_rate_changed()

    def _follow_own_loop(self) -> None:
        """Find the epoch at which the script's own loop begins, and warn if that is a guess."""
        manager = self._accelerator.manager
        guesses = loop_of(manager).guesses
        is_first = not self._has_looped
        self._has_looped = True

        def has_counter() -> bool:
            return self.epoch > 0 and may_be_epoch_counter(self._registered_state(), self.epoch)

        if not is_first:
            if not self._is_told_epoch:
                # Warn if a registered object seems to count epochs, since a restart may then not begin at 0.
                guesses.review(has_counter, Counting.FROM_ZERO)
            return
        # This is 3 for ``range(3, n)``, 0 for ``range(n)``, and None if the loop's variable does not show it.
        skipped = loop_of(manager).driver.epochs_skipped(self.epoch)
        if skipped and not self._is_told_epoch:
            self._next_epoch = skipped
        elif step := manager.current_step():
            guesses.on_resume(step)  # warns that a step counter of the script's own has missed these steps
        else:
            # Nothing is missed yet. Warn if the loop looks as if it would not count from 0 after a restart.
            is_told = self._is_told_epoch
            guesses.counting(has_counter, is_told=is_told, is_seen=skipped == 0, fixed=Counting.FROM_ZERO)

    @property
    def _must_finish_step(self) -> bool:
        """Whether the loader must yield the rest of the step's batches, even if the epoch has changed.

        If healing changes the epoch, the current step is discarded. A script that uses ``epochs()`` still
        gets the remaining batches of that step, so that the script reaches ``optimizer.step()``.
        """
        sampler = self.elastic.sampler
        return self._uses_epochs_iterator and sampler.is_serving_step() and not sampler.has_all_batches
