"""Runs ``ElasticLoader``'s loops: reports their events to the ``Position``, and carries out its effects.

A *pass* is one iteration over the loader. ``Position`` is the state machine that keeps the script's passes in
step with the job's epoch after a restart or a heal. A *peek* is a batch that the script fetched only to
inspect it, as in ``next(iter(loader))``. The *driver* exists only under a ``TrainingManager``, such as that
of ``prepare()``.

The driver (``loop.driver``) skips the passes of completed epochs. ``loop.position`` describes each ``Effect``
and ``Role``. ``schedule.end_updates()`` commits a step that is still open because the script has stepped only
some of its optimizers.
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

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the job's current epoch until it reaches ``count``, for ``ElasticLoader.epochs``."""
        schedule = self._schedule
        manager = self._manager
        has_warned = False
        if self._driver:
            self._driver.on_counted_loop()
        self._position.assume(Counting.MANAGED, schedule.epoch)
        while (epoch := schedule.epoch) < count and not self._has_stopped():
            begun = manager.steps_begun(), schedule.batches_left
            # After a resume, the code at the top of the epoch may run a second time. Keep the state from
            # before it, so that its changes can be undone.
            if self._driver and manager.resumed:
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
        if self._driver:
            manager.exit_if_stopped()
            manager.verify_final_weights()

    def run_pass(self, *, is_loop: bool, by_next: bool) -> Generator[BatchPosition, None, None]:
        """Yield the batch positions of one pass.

        ``is_loop`` is False if the script may want only one batch. ``by_next`` means that it calls
        ``next()``.
        """
        schedule = self._schedule
        manager = self._manager
        position = self._position
        schedule.end_updates()
        # The open step has no batch left and no new step can start, so a peek gets the first batch again.
        if not is_loop and schedule.is_serving_step() and schedule.has_all_batches:
            yield schedule.step_places[0]
        else:
            self.undo_peek(is_loop=is_loop)
        if is_loop:
            requested = schedule.requested_epoch
            schedule.requested_epoch = None
            if self._driver and self._driver.skip_pass(schedule.epoch, requested):
                return
        current = position.begin_pass(schedule.epoch, is_loop=is_loop)
        last_epoch = None
        try:
            while schedule.is_serving_step() or self._should_continue(current):
                place = schedule.take()
                effects = position.on_batch(current, schedule.epoch, manager.current_step(), self._role())
                self._apply(effects)
                if Effect.ABANDON in effects:
                    break
                # Only the next fetch shows whether the script has trained on this batch. See ``undo_peek``.
                if by_next:
                    position.on_possible_peek(current, manager.steps_begun(), by_next=True)
                yield place
                schedule.end_updates()
                self._apply(position.after_batch(current))
                self.undo_peek(is_loop=True, current=current)
            last_epoch = schedule.epoch
        except GeneratorExit:
            if schedule.is_serving_step() and not by_next:
                position.on_possible_peek(current, manager.steps_begun(), by_next=False)
            raise
        finally:
            self._apply(position.end_pass(current, last_epoch))

    def undo_peek(self, *, is_loop: bool, current: Pass | None = None) -> None:
        """Rewind to the step's first batch if the script fetched batches only to inspect them."""
        schedule = self._schedule
        manager = self._manager
        can_rewind = schedule.is_serving_step() and not self._loop.is_between_optimizer_steps()
        attempt = manager.steps_begun() if can_rewind else None
        if self._position.undo_peek(
            attempt, is_loop=is_loop, has_all_batches=schedule.has_all_batches, current=current
        ):
            # Before its first step, the script may have changed the training state since the peek.
            self._apply((Effect.REWIND if manager.has_voted() else Effect.ABANDON,))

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
        if not self._driver:
            return Role.UNMANAGED
        if self._manager.is_rehearsing():
            return Role.REHEARSAL
        return Role.PARTICIPANT if self._manager.is_participating() else Role.SPARE

    def _apply(self, effects: Effects) -> None:
        manager = self._manager
        schedule = self._schedule
        for effect in effects:
            match effect:
                case Effect.ABSTAIN | Effect.CONTRIBUTE:
                    manager.abstains = effect is Effect.ABSTAIN
                case Effect.HEAL_AGAIN:
                    manager.heal_again(f"the job has moved on to epoch {schedule.epoch}")
                case Effect.DISTRUST_STATE:
                    manager.distrust_state()
                case Effect.REWIND:
                    schedule.rewind_step()
                case Effect.ABANDON:
                    manager.abandon_step()
                    schedule.rewind_step()
                    schedule.is_abandoned = True

    def _has_stopped(self) -> bool:
        return bool(self._manager.loop_must_end() if self._driver else self._manager.should_stop())
