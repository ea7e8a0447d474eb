"""Runs ``ElasticLoader``'s loops: reports their events to the ``Position``, and carries out its effects.

A *pass* is one iteration over the loader. The ``BatchSchedule`` hands out its batches, and starts a step at
the first fetch after ``optimizer.step()``. ``Position`` decides what to do if the job turns out to be in a
later epoch than the script. A script reaches ``run_pass`` in these ways::

                                                is_loop   by_next
    for batch in loader:                        True      False
    while batch := next(iterator, None):        True      True
    batch = next(iter(loader))                  False     True

Only a loop expects the iterator to end, so only a loop can be made empty to skip a completed epoch.

A *peek* is a batch that the script only inspects: ``print(next(iter(loader)))``, or a ``for`` loop with an
immediate ``break``. Its fetch starts a step like any other. The next fetch finds that step still open, and
``undo_peek`` has the batch served again, so that training does not skip it.

``schedule.is_serving_step()`` means that a step is open and has fetched a batch, and ``has_all_batches`` that
it has fetched its last. ``end_updates()`` commits such a step if only some of several optimizers have
stepped.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator
from typing import Any

from procguard.adapters.torch.replicas.data.batch_order import BatchPosition
from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.replicas.loop.position import Counting, Effect, Effects, Pass, Role
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.errors import UsageError

PEER_EXIT_WAIT_S = 1.0
"""A peer that finishes training can cause a step to fail. Wait this long for the peer's exit notification."""

_log = logging.getLogger(__name__)


class EpochPasses:
    """The epoch loop and the passes of one loader."""

    def __init__(self, schedule: BatchSchedule) -> None:
        self._schedule = schedule
        self._manager: Any = schedule.manager
        self._loop = loop_of(schedule.manager)
        self._position = self._loop.position
        self._driver = self._loop.driver
        self._has_training_manager = self._driver is not None
        """True after ``prepare()``. Under a plain ``Manager``, the script handles restarts itself."""

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the job's current epoch until it reaches ``count``, for ``ElasticLoader.epochs``."""
        schedule = self._schedule
        manager = self._manager
        has_warned = False
        if self._has_training_manager:
            self._driver.on_counted_loop()
        self._position.assume(Counting.MANAGED, schedule.epoch)
        while (epoch := schedule.epoch) < count and not self._has_stopped():
            begun = manager.steps_begun(), schedule.batches_left
            # After a resume, the code at the top of the epoch may run a second time. Keep the state from
            # before it, so that its changes can be undone.
            if self._has_training_manager and manager.resumed:
                manager.resumed.epoch_begins()
            self._position.begin_epoch(epoch)
            try:
                yield epoch
            finally:
                self._position.end_epoch()
            schedule.end_updates()
            if begun == (manager.steps_begun(), schedule.batches_left) and not self._has_stopped():
                raise UsageError(
                    f"epoch {epoch} took no batch from the loader, so loader.epochs() would repeat it "
                    "indefinitely; loop over the loader in each epoch, or leave the loop with break"
                )
            if schedule.epoch == epoch and not (has_warned or self._has_stopped()):
                has_warned = True
                _log.warning(
                    "The loop left epoch %d before its end, so loader.epochs() yields it again for the "
                    "remaining samples, and the code between epochs runs more often. Loop over the whole "
                    "loader, or limit an epoch with a Subset or a sampler's num_samples",
                    epoch,
                )
        if self._has_training_manager:
            manager.exit_if_stopped()
            manager.verify_final_weights()

    def run_pass(self, *, is_loop: bool, by_next: bool) -> Generator[BatchPosition, None, None]:
        """Yield the batch positions of one pass. The table above explains the arguments."""
        schedule = self._schedule
        manager = self._manager
        position = self._position
        schedule.end_updates()
        peeks_within_step = not is_loop and schedule.is_serving_step() and schedule.has_all_batches
        if peeks_within_step:
            # A peek in the middle of a step cannot start another, so it gets this step's first batch again.
            # If the script keeps the iterator and advances it later, an ordinary pass follows.
            yield schedule.step_places[0]
        else:
            self.undo_peek(is_loop=is_loop)
        if is_loop and self._skip_completed_epoch():
            return
        current = position.begin_pass(schedule.epoch, is_loop=is_loop)
        epoch_at_end = None  # stays None if the script leaves the pass early
        try:
            while schedule.is_serving_step() or self._should_continue(current):
                place = schedule.take()
                effects = position.on_batch(current, schedule.epoch, manager.current_step(), self._role())
                self._apply(effects)
                if Effect.ABANDON in effects:  # the peers have finished training
                    break
                # Only the next fetch shows whether the script has trained on this batch. See ``undo_peek``.
                if by_next:
                    position.on_possible_peek(current, manager.steps_begun(), by_next=True)
                yield place
                schedule.end_updates()
                self._apply(position.after_batch(current))
                self.undo_peek(is_loop=True, current=current)
            epoch_at_end = schedule.epoch
        except GeneratorExit:
            # The script has left its ``for`` loop. An open step means that it has not trained on the batch.
            if schedule.is_serving_step() and not by_next:
                position.on_possible_peek(current, manager.steps_begun(), by_next=False)
            raise
        finally:
            self._apply(position.end_pass(current, epoch_at_end))

    def _skip_completed_epoch(self) -> bool:
        """Return whether this pass is empty, because the script is repeating an epoch after a restart."""
        schedule = self._schedule
        requested = schedule.requested_epoch  # from the script's ``set_epoch``, which applies to one pass
        schedule.requested_epoch = None
        return self._has_training_manager and bool(self._driver.skip_pass(schedule.epoch, requested))

    def undo_peek(self, *, is_loop: bool, current: Pass | None = None) -> None:
        """Rewind to the step's first batch if the script fetched batches only to inspect them."""
        schedule = self._schedule
        manager = self._manager
        can_rewind = schedule.is_serving_step() and not self._loop.is_between_optimizer_steps()
        rewindable_attempt = manager.steps_begun() if can_rewind else None
        if self._position.undo_peek(
            rewindable_attempt, is_loop=is_loop, has_all_batches=schedule.has_all_batches, current=current
        ):
            # During its setup, the script may have changed the training state since the peek, as by loading a
            # checkpoint. The open step was begun with the old state, so a new one must replace it.
            is_past_first_step = manager.has_voted()
            self._apply((Effect.REWIND if is_past_first_step else Effect.ABANDON,))

    def _should_continue(self, current: Pass) -> bool:
        """Return whether the pass starts another step."""
        if not self._position.may_continue(current, self._schedule.epoch):
            return False
        # ``MANAGED`` means that the script counts with ``epochs()``, which a stop request ends too.
        if self._position.counting is Counting.MANAGED:
            return not self._has_stopped()
        # A restarted script that counts for itself may run more passes than its peers. If such a pass cannot
        # commit, the peers may have finished.
        may_be_over = self._position.may_be_surplus(current) and self._manager.errored() is not None
        return not (may_be_over and self._manager.peer_has_finished(PEER_EXIT_WAIT_S))

    def _role(self) -> Role:
        if not self._has_training_manager:
            return Role.UNMANAGED
        if self._manager.is_rehearsing():  # the local warm-up step of a joining replica
            return Role.REHEARSAL
        return Role.PARTICIPANT if self._manager.is_participating() else Role.SPARE

    def _apply(self, effects: Effects) -> None:
        manager = self._manager
        schedule = self._schedule
        for effect in effects:
            match effect:
                case Effect.ABSTAIN | Effect.CONTRIBUTE:
                    # A joining replica keeps its gradients out of the average while its epoch may be old.
                    manager.abstains = effect is Effect.ABSTAIN
                case Effect.HEAL_AGAIN:
                    # The script is in an old epoch: discard this step, and load a peer's state again.
                    manager.heal_again(f"the job has moved on to epoch {schedule.epoch}")
                case Effect.DISTRUST_STATE:
                    # Load a peer's state in the next step, to undo the script's code for an old epoch.
                    manager.distrust_state()
                case Effect.REWIND:
                    schedule.rewind_step()
                case Effect.ABANDON:
                    # Drop the step without a failure. The next fetch starts another.
                    manager.abandon_step()
                    schedule.rewind_step()
                    schedule.is_abandoned = True

    def _has_stopped(self) -> bool:
        return bool(
            self._manager.loop_must_end() if self._has_training_manager else self._manager.should_stop()
        )
