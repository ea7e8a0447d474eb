"""Keeps a script's passes over its loader in line with the job's epochs.

A restarted script begins its loop at the top, while the job is in a later epoch. A loop that reads the job's
position skips ahead by itself. One that counts from 0 gets an empty pass for each epoch that it has missed.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator
from typing import Any

from procguard.adapters.torch.batch_order import Place
from procguard.adapters.torch.batch_schedule import BatchSchedule
from procguard.adapters.torch.loop import loop_of
from procguard.adapters.torch.training_manager import TrainingManager
from procguard.errors import UsageError

NOTICE_WAIT_S = 1.0
"""After a failed step, how long the notification that a peer has finished may take."""

_log = logging.getLogger(__name__)


class EpochPasses:
    """The iterators of one loader.

    Attributes:
        is_counted: the loop uses ``epochs``.
        has_looped: a ``for`` loop has taken a batch.
    """

    def __init__(self, schedule: BatchSchedule) -> None:
        self._schedule = schedule
        self._manager: Any = schedule.manager
        self._loop = loop_of(schedule.manager)
        self._follows_job = isinstance(schedule.manager, TrainingManager)
        self.is_counted = self.has_looped = False
        self._counts_from_zero: bool | None = None
        self._missed = 0
        """The job's epochs for which this process has made no pass."""
        self._lent: tuple[int, object, bool] | None = None
        """If the last batch may have been only a peek: its step, its iterator, and whether by ``next()``."""

    def epochs(self, count: int) -> Iterator[int]:
        """See ``ElasticLoader.epochs``."""
        schedule, manager = self._schedule, self._manager
        self.is_counted = True
        while not self._has_stopped() and (epoch := schedule.epoch) < count:
            begun = manager.steps_begun(), schedule.batches_left
            yield epoch
            schedule.end_updates()
            if begun == (manager.steps_begun(), schedule.batches_left) and not self._has_stopped():
                raise UsageError(
                    f"epoch {epoch} took no batch from the loader, so loader.epochs() would repeat it "
                    "indefinitely; loop over the loader in each epoch, or leave the loop with break"
                )
        if self._follows_job:
            manager.verify_final_weights()

    def places(self, *, is_explicit: bool) -> Generator[Place, None, None]:
        """Yield the positions of one pass.

        Args:
            is_explicit: the script calls ``next()``, perhaps only to look at a batch.
        """
        schedule, manager, token = self._schedule, self._manager, object()
        schedule.end_updates()
        if is_explicit and schedule.is_serving_step() and schedule.has_all_batches:
            yield schedule.step_places[0]
        else:
            self.take_back(is_loop=not is_explicit)
        if not is_explicit and self._skips():
            return
        self.has_looped |= not is_explicit
        epoch, first_commit = schedule.epoch, self._loop.commits
        last_commit = first_commit
        while schedule.is_serving_step() or (schedule.epoch == epoch and not self._ends_early(first_commit)):
            place, last_commit = schedule.take(), self._loop.commits
            if not self._follows_job:
                epoch = schedule.epoch  # after a heal, it continues in its peers' epoch
            elif schedule.epoch != epoch:  # the script's code between epochs has to run first
                manager.heal_again(f"the job has moved on to epoch {schedule.epoch}")
            elif self._may_have_ended(first_commit) and manager.peer_has_finished():
                self._abandon()
                break
            self._lent = (manager.steps_begun(), token, True) if is_explicit else None
            try:
                yield place
            except GeneratorExit:
                if schedule.is_serving_step() and not is_explicit:
                    self._lent = manager.steps_begun(), token, False
                raise
            schedule.end_updates()
            if self._lent is not None and self._lent[1] is not token:
                self.take_back(is_loop=True)
        if self._loop.commits == last_commit:
            self._missed = max(0, self._missed + schedule.epoch - epoch - 1)

    def take_back(self, *, is_loop: bool) -> None:
        """Serve the step's batches again if the script only peeked at them."""
        schedule, manager = self._schedule, self._manager
        lent, self._lent = self._lent, None
        if lent is None or lent[0] != manager.steps_begun() or not schedule.is_serving_step():
            return
        if self._loop.has_updates() or not (schedule.has_all_batches or (is_loop and lent[2])):
            return
        schedule.give_back()
        if not manager.has_voted():
            self._abandon()  # the setup that followed the peek may have changed the state

    def _abandon(self) -> None:
        self._manager.abandon_step()
        self._schedule.give_back()
        self._schedule.is_abandoned = True

    def _has_stopped(self) -> bool:
        if self._follows_job:
            self._manager.exit_if_stopped()
        return bool(self._manager.should_stop())

    def _skips(self) -> bool:
        """Return whether this pass is for an epoch that the job has completed."""
        schedule = self._schedule
        requested, schedule.requested_epoch = schedule.requested_epoch, None
        if self.is_counted or not self._follows_job:
            return False
        if self._counts_from_zero is None:
            has_asked = self._loop.has_asked_position
            self._missed = schedule.epoch
            self._counts_from_zero = not (has_asked or self._manager.may_have_counter(self._missed))
            if self._counts_from_zero and self._missed:
                _log.warning(
                    "The job has completed %d epochs, so the first %d passes over the loader are empty. To "
                    "skip them, write: for epoch in loader.epochs(n)",
                    *[self._missed] * 2,
                )
        is_past = self._counts_from_zero or (requested is not None and requested < schedule.epoch)
        skips = self._missed > 0 and (is_past or self._manager.peer_has_finished())
        self._missed -= skips
        return skips

    def _may_have_ended(self, first_commit: int) -> bool:
        """Return whether this may be a surplus pass, which the other replicas do not make."""
        return self._missed > 0 and self._loop.commits == first_commit

    def _ends_early(self, first_commit: int) -> bool:
        if self.is_counted:
            return self._has_stopped()
        if not self._may_have_ended(first_commit) or self._manager.errored() is None:
            return False
        return bool(self._manager.peer_has_finished(NOTICE_WAIT_S))
