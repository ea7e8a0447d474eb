"""Aligns a script's epoch loop with the job's current epoch, for ``ElasticLoader``.

A *pass* is one iteration over the whole loader. A restarted script runs from the top, although the job may be
in a later epoch. A script that reads the job's step or epoch resumes at the right epoch by itself. A script
that always counts epochs from 0 gets an empty pass for each epoch that is already complete.

A replica can also jump to a later epoch in the middle of a pass, when it *heals* (loads a peer's state).
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any

from procguard.adapters.torch.checkpointing.resumed_state import ResumedState
from procguard.adapters.torch.data.batch_order import BatchPosition
from procguard.adapters.torch.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.loop.state import loop_of
from procguard.adapters.torch.manager.training_manager import TrainingManager
from procguard.errors import UsageError

PEER_EXIT_WAIT_S = 1.0
"""A peer that finishes training can cause a step to fail. Wait this long for the peer's exit notification."""

_log = logging.getLogger(__name__)


@dataclass
class _Pass:
    epoch: int
    """The epoch that the script believes it is in."""
    commits_at_start: int
    commits_at_last_batch: int = -1
    withholds_gradients: bool = False
    is_in_later_epoch: bool = False
    """Whether healing has moved this replica past ``epoch``. Updated with each batch."""


class EpochPasses:
    """Decides when each pass over a loader ends, and which passes are empty."""

    def __init__(self, schedule: BatchSchedule) -> None:
        self._schedule = schedule
        self._manager: Any = schedule.manager
        self._loop = loop_of(schedule.manager)
        self._has_training_manager = isinstance(schedule.manager, TrainingManager)
        self.uses_epochs_iterator = self.has_looped = False
        self._counts_from_zero: bool | None = None
        """Whether the script's loop counts epochs from 0, even after a restart. None until that is known."""
        self._missed_epochs = 0
        """How many epochs the script's loop is behind the job."""
        self._possible_peek: tuple[int, object, bool] | None = None
        """Set if the script may have fetched the most recent batch just to inspect it, not to train.

        The tuple is (step, iterator ID, whether the script called ``next()``).
        """

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the job's current epoch until ``count`` epochs are complete or training stops."""
        schedule, manager, has_warned = self._schedule, self._manager, False
        self.uses_epochs_iterator = self._loop.uses_managed_counter = True
        while (epoch := schedule.epoch) < count and not self._has_stopped():
            begun = manager.steps_begun(), schedule.batches_left
            if self._resumed is not None:
                self._resumed.epoch_begins()
            self._loop.num_active_loops += 1
            try:
                yield epoch
            finally:
                self._loop.num_active_loops -= 1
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

    def run_pass(self, *, is_next_call: bool) -> Generator[BatchPosition, None, None]:
        """Run one pass, and yield the position of each batch in the job's data."""
        schedule, manager, token = self._schedule, self._manager, object()
        schedule.end_updates()
        if is_next_call and schedule.is_serving_step() and schedule.has_all_batches:
            yield schedule.step_places[0]
        else:
            self.undo_peek(is_loop=not is_next_call)
        if not is_next_call and self._should_skip_pass():
            return
        self.has_looped |= not is_next_call
        current = _Pass(schedule.epoch, self._loop.commits)
        self._loop.num_active_loops += 1
        try:
            while schedule.is_serving_step() or self._should_continue(current):
                place = schedule.take()
                if not self._reconcile_epoch(current):
                    break
                self._possible_peek = (manager.steps_begun(), token, True) if is_next_call else None
                yield place
                schedule.end_updates()
                self._finish_joining(current)
                if self._possible_peek is not None and self._possible_peek[1] is not token:
                    self.undo_peek(is_loop=True)
        except GeneratorExit:
            if schedule.is_serving_step() and not is_next_call:
                self._possible_peek = manager.steps_begun(), token, False
            raise
        finally:
            self._loop.num_active_loops -= 1
            self._finish_joining(current)
            if current.withholds_gradients:
                manager.abstains = False
        if self._has_training_manager and (
            current.is_in_later_epoch or self._loop.commits == current.commits_at_last_batch
        ):
            self._missed_epochs += max(0, schedule.epoch - current.epoch - 1)

    def _should_continue(self, current: _Pass) -> bool:
        """Return whether the pass should start another step.

        A joining replica may begin with a local dry run, whose update is discarded. Its pass then continues
        until it has completed a real step, even if the job has reached a later epoch.
        """
        if self._schedule.epoch != current.epoch and not current.withholds_gradients:
            return False
        if self.uses_epochs_iterator:
            return not self._has_stopped()
        if not self._peers_may_have_finished(current) or self._manager.errored() is None:
            return True
        return not self._manager.peer_has_finished(PEER_EXIT_WAIT_S)

    def _reconcile_epoch(self, current: _Pass) -> bool:
        """Handle any epoch change caused by healing. Return False if the pass must end."""
        manager, epoch = self._manager, self._schedule.epoch
        current.commits_at_last_batch, current.is_in_later_epoch = self._loop.commits, epoch != current.epoch
        if not self._has_training_manager:
            current.epoch, current.is_in_later_epoch = epoch, False
        elif manager.is_rehearsing():
            # A replica that joins the job may start with a warm-up step, during which its peers may reach a
            # later epoch. Its script would still be in the old epoch, which matters if, say, the loss depends
            # on the epoch. Keep this replica's gradients out of the average until it commits a step.
            manager.abstains = current.withholds_gradients = True
        elif current.is_in_later_epoch and manager.is_participating():
            manager.abstains = current.withholds_gradients = False
            if (
                self.uses_epochs_iterator
                or self._counts_from_zero
                or current.commits_at_last_batch > current.commits_at_start
            ):
                manager.heal_again(f"the job has moved on to epoch {epoch}")
            else:
                # Ending the pass before its first commit would give the script an epoch with no training.
                # Continue the pass with data from the job's current epoch.
                self._missed_epochs += epoch - current.epoch
                current.epoch, current.is_in_later_epoch = epoch, False
        elif self._peers_may_have_finished(current) and manager.peer_has_finished():
            self._abandon()
            return False
        return True

    def _finish_joining(self, current: _Pass) -> None:
        if current.withholds_gradients and self._loop.commits > current.commits_at_last_batch:
            self._manager.abstains = current.withholds_gradients = False
            if current.is_in_later_epoch:
                # This replica healed into a later epoch, but its script will still run the end-of-epoch code
                # for the old epoch. That code could make the state diverge from the peers' state, so force
                # another heal in the next step.
                self._manager.distrust_state()

    def undo_peek(self, *, is_loop: bool) -> None:
        """Rewind to the step's first batch if the script fetched batches only to inspect them.

        Args:
            is_loop: True if the script is about to loop over batches, False if it fetches a single batch.
        """
        schedule, manager = self._schedule, self._manager
        peek, self._possible_peek = self._possible_peek, None
        if peek is None or peek[0] != manager.steps_begun() or not schedule.is_serving_step():
            return
        if self._loop.is_between_optimizer_steps() or not (schedule.has_all_batches or (is_loop and peek[2])):
            return
        schedule.rewind_step()
        if not manager.has_voted():
            self._abandon()  # the script may have changed the training state since it inspected the batch

    def _abandon(self) -> None:
        self._manager.abandon_step()
        self._schedule.rewind_step()
        self._schedule.is_abandoned = True

    def _has_stopped(self) -> bool:
        return bool(
            self._manager.loop_must_end() if self._has_training_manager else self._manager.should_stop()
        )

    @property
    def _resumed(self) -> ResumedState | None:
        return self._manager.resumed if self._has_training_manager else None

    def _should_skip_pass(self) -> bool:
        schedule = self._schedule
        requested, schedule.requested_epoch = schedule.requested_epoch, None
        if self.uses_epochs_iterator or not self._has_training_manager:
            return False
        if self._counts_from_zero is None:
            has_asked = self._loop.script_tracks_progress
            self._missed_epochs = schedule.epoch
            self._counts_from_zero = not (has_asked or self._manager.may_have_counter(self._missed_epochs))
            if self._counts_from_zero and self._resumed is not None:
                self._resumed.on_loop_restarted()
            if self._counts_from_zero and self._missed_epochs:
                _log.warning(
                    "The job has completed %d epochs, so the first %d passes over the loader are empty. To "
                    "skip them, write: for epoch in loader.epochs(n)",
                    *[self._missed_epochs] * 2,
                )
        is_past = self._counts_from_zero or (requested is not None and requested < schedule.epoch)
        skips = self._missed_epochs > 0 and (is_past or self._manager.peer_has_finished())
        self._missed_epochs -= skips
        if skips and self._resumed is not None:
            self._resumed.on_epoch_skipped()
        elif skips and self._manager.steps_begun() and not self._manager.is_rehearsing():
            # The script's end-of-epoch code, such as ``scheduler.step()``, also runs after an empty pass. The
            # Manager undoes such changes only until its first step starts, and inspecting a batch starts one.
            # After that, heal again.
            self._manager.distrust_state()
        return skips

    def _peers_may_have_finished(self, current: _Pass) -> bool:
        return (
            self._missed_epochs > 0
            and not self.uses_epochs_iterator
            and self._loop.commits == current.commits_at_start
        )
