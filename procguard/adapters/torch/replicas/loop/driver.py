"""Keeps a script's training loop at the job's position, on behalf of ``TrainingManager``.

A restarted script runs from its first line. If the job has completed three epochs, what happens depends on
how the script counts (its ``Counting``)::

    for epoch in loader.epochs(10):          # MANAGED: starts at 3. manager.steps() is similar
    for epoch in range(loader.epoch, 10):    # FROM_JOB: starts at 3 on its own
    for epoch in range(10):                  # FROM_ZERO: needs three empty passes

A *pass* is one ``for batch in loader``. The loader calls ``skip_pass`` before each. The first call determines
the counting, if necessary with ``Guesses``, and ``Position`` then counts down the empty passes. The script's
code around them, such as ``scheduler.step()``, still runs, so its effects are undone.

The driver also ends a managed loop when a peer has finished training, and rolls back discarded steps.

Every ``epoch`` here is the job's. The ``on_...`` methods of ``Guesses`` that are called here only warn.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

from procguard.adapters.torch.replicas.loop.guesses import (
    loop_start,
    may_be_epoch_counter,
    running_loop_lines,
)
from procguard.adapters.torch.replicas.loop.position import Counting, LoopStart
from procguard.adapters.torch.replicas.loop.state import begin_step_for_batch, loop_of
from procguard.client.step.train_state import TrainState
from procguard.errors import UsageError
from procguard.system.logs import once_per_console

MAX_STEP_REPEATS = 1000
"""``steps()`` raises ``UsageError`` after this many consecutive iterations without ``optimizer.step()``."""
BREAK_HINT = "To stop early, test a value that all replicas share, such as manager.average(loss)"

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class LoopState(Protocol):
    """Hooks that roll back objects such as LR schedulers when a step is discarded instead of committed."""

    def before_step(self) -> None: ...

    def step_began(self) -> None: ...

    def step_ended(self, *, committed: bool) -> None: ...

    def undo(self) -> None: ...  # reverts uncommitted changes; called when training ends

    def state_replaced(self) -> None: ...  # called by ``load_state_dict``


class LoopDriver:
    """Receives the Manager's events. It is created before the Manager joins the job."""

    def __init__(self, manager: Any, read_state: Callable[[], TrainState]) -> None:
        self._manager = manager
        self._read_state = read_state
        self._loop = loop_of(manager)
        self._loop.driver = self
        self._position = self._loop.position
        self._guesses = self._loop.guesses
        self._has_reported_end = False
        self._outer_loops = running_loop_lines()
        """The loops that were running before the job was joined, and thus do not count its epochs."""
        self._peer_finished = threading.Condition()

    def _committed_step(self) -> int:
        return self._read_state().progress.step

    # --- what the script calls ----------------------------------------------------------------------

    def steps(self, count: int) -> Iterator[int]:
        """Yield the job's current step until it reaches ``count``, for ``TrainingManager.steps``."""
        manager = self._manager
        repeats = 0
        self.on_counted_loop()
        self._position.begin_steps()
        while not self._has_reached(count):
            # A step that is still open means that the last iteration did not call ``optimizer.step()``.
            repeats = repeats + 1 if manager.is_in_step() else 0
            if repeats > MAX_STEP_REPEATS:
                raise UsageError(
                    f"step {manager.current_step()} has not ended after {MAX_STEP_REPEATS} iterations, so "
                    "manager.steps() would repeat it indefinitely; call optimizer.step() in each iteration, "
                    "and do any warm-up before the loop"
                )
            if not manager.is_in_step():
                begin_step_for_batch(manager)
            if (step := manager.current_step()) < count:  # healing may have advanced the step past count
                self._position.begin_iteration()
                try:
                    yield step
                finally:
                    self._position.end_iteration()
                self._loop.end_updates()
        manager.verify_final_weights()

    def on_counted_loop(self) -> None:
        """Handle the start of a loop over ``steps()`` or ``loader.epochs()``."""
        # A restart would repeat the code between two training loops, such as a learning rate decay.
        if self._position.has_trained_outside_loop and self.can_restart:
            self._guesses.on_later_loop()

    def _has_reached(self, step: int) -> bool:
        self._manager.exit_if_stopped()
        return bool(self._manager.current_step() >= step or self._manager.loop_must_end())

    @property
    def ends_with_peer(self) -> bool:
        """Whether a peer has finished at this step, and the loop is one that ProcGuard can end."""
        return self._position.is_managed and self._position.peer_has_finished(self._committed_step())

    @property
    def can_restart(self) -> bool:
        return bool(self._manager.has_peers or self._manager.has_checkpoints)

    def must_end(self) -> bool:
        """Return whether a stop request or a finished peer ends the loop. A stop may exit the process.

        ``manager.loop_must_end()`` forwards to this method.
        """
        self._manager.exit_if_stopped()
        if self.ends_with_peer and not self._has_reported_end:
            self._has_reported_end = True
            _log.warning(
                "Another replica has finished at step %d, so this one ends too. %s",
                self._committed_step(),
                BREAK_HINT,
            )
        return bool(self.ends_with_peer or self._manager.should_stop())

    def peer_has_finished(self, wait_s: float) -> bool:
        with self._peer_finished:
            return self._peer_finished.wait_for(
                lambda: self._position.peer_has_finished(self._committed_step()), wait_s
            )

    # --- empty passes -------------------------------------------------------------------------------

    def skip_pass(self, epoch: int, requested: int | None) -> bool:
        """Before a loop over the loader, return whether it is empty. ``requested`` is from ``set_epoch``."""
        calls_set_epoch = requested is not None
        if self._position.counting is Counting.UNKNOWN:
            counting = self._find_counting(epoch, calls_set_epoch=calls_set_epoch)
            self._position.assume(counting, epoch)
            if counting is Counting.FROM_ZERO:
                self._on_count_from_zero(epoch)
        else:
            self._warn_if_restart_would_differ(epoch, calls_set_epoch=calls_set_epoch)
        skips = self._position.skip_pass(epoch, self._committed_step(), requested)
        if skips:
            self._undo_code_around_empty_pass()
        return skips

    def _find_counting(self, epoch: int, *, calls_set_epoch: bool) -> Counting:
        if self._position.uses_steps:
            return Counting.FROM_JOB
        skipped = self.epochs_skipped(epoch)
        if epoch > 0 and skipped == epoch:  # the loop's variable has started at the job's epoch
            return Counting.FROM_JOB
        is_at_loop_start = skipped == 0
        has_counter = partial(self.may_have_counter, epoch)
        return self._guesses.counting(has_counter, is_told=calls_set_epoch, is_seen=is_at_loop_start)

    def epochs_skipped(self, epoch: int) -> int | None:
        """At the first pass, return how many epochs the script's loop has skipped, if its variable tells."""
        state = self._read_state()
        if (start := loop_start(self._outer_loops)) is None:
            return None
        # The first run saves its loop's initial value with the training state, for later runs to compare.
        if epoch == 0 and state.loop_start is None:
            state.loop_start = start
        return None if state.loop_start is None else start.epochs_skipped(LoopStart(*state.loop_start), epoch)

    def may_have_counter(self, epoch: int) -> bool:
        """Return whether the script's registered state has an integer that may be its own epoch counter."""
        parts = self._manager.script_parts().values()
        return epoch > 0 and may_be_epoch_counter([part.save() for part in parts], epoch)

    def _on_count_from_zero(self, epoch: int) -> None:
        if self._manager.resumed is not None:
            self._manager.resumed.on_loop_restarted()
        if epoch:
            _log.warning(
                "The job has completed %d epochs, so the first %d passes over the loader are empty. To "
                "skip them, write: for epoch in loader.epochs(n)",
                epoch,
                epoch,
            )

    def _warn_if_restart_would_differ(self, epoch: int, *, calls_set_epoch: bool) -> None:
        position = self._position
        if position.counting is Counting.FROM_ZERO and not calls_set_epoch and position.commits:
            # If the state now seems to hold an epoch counter, a restart would guess ``FROM_JOB``.
            self._guesses.review(partial(self.may_have_counter, epoch))
        elif position.is_past_own_epoch(epoch) and self.can_restart:
            # One iteration of ``loader.epochs()`` reads the loader again, after it has completed its epoch.
            self._guesses.on_second_pass()

    def _undo_code_around_empty_pass(self) -> None:
        """Keep code such as ``scheduler.step()`` from applying twice for a completed epoch."""
        manager = self._manager
        if manager.resumed is not None:  # the state is from a checkpoint, and no step has ended since
            manager.resumed.on_epoch_skipped()
        elif manager.steps_begun() and not manager.is_rehearsing():
            # The Manager reloads a peer's state after the setup, and after its warm-up step (the rehearsal).
            # But a real step has begun, if only through ``next(iter(loader))``, so fetch the state again.
            manager.distrust_state()

    # --- the Manager's events -----------------------------------------------------------------------

    def on_peer_finished(self, step: int) -> None:
        """Record that a peer has finished training at ``step``. Runs on the failure-handling thread."""
        with self._peer_finished:
            self._position.on_peer_finished(step)
            self._peer_finished.notify_all()
        if self.ends_with_peer:  # stop waiting for a quorum that can no longer form
            self._manager.request_stop(reason="another replica has finished")

    def before_step(self) -> None:
        """Undo what a discarded step or a repeated setup has changed, before the state is saved or sent."""
        self._roll_back()
        if self._manager.resumed is not None:
            self._manager.resumed.restore()
        if self._manager.loop_state is not None:
            self._manager.loop_state.before_step()

    def before_commit(self) -> None:
        """Stop undoing repeated setup code, and discard a step that a finished peer has never taken."""
        self._manager.resumed = None
        if self.ends_with_peer:
            self._manager.abandon_step()

    def on_step_ended(self, *, committed: bool) -> None:
        has_irregular_passes = committed and self._position.on_commit()
        if has_irregular_passes:
            self._guesses.on_irregular_passes()
        # Only ``prepare()`` sets ``loop_state``, so the warning below never concerns a framework's loop.
        if self._manager.loop_state is not None:
            self._manager.loop_state.step_ended(committed=committed)
            is_first = committed and self._position.commits == 1
            if is_first and self.can_restart and not (self._position.is_managed or self._position.has_looped):
                self._guesses.on_commit_without_pass()
        if committed and self._position.peer_has_finished(self._committed_step() - 1):
            _log.warning(
                "Another replica finished at step %d, but this one continues. Count with loader.epochs(n) "
                "or manager.steps(n), because range(n) begins again after a restart. %s",
                self._committed_step() - 1,
                BREAK_HINT,
            )

    def on_training_ended(self) -> None:
        """Undo any uncommitted changes, before the final checkpoint."""
        self._roll_back()
        if self._manager.loop_state is not None:
            self._manager.loop_state.undo()

    def _roll_back(self) -> None:
        """With several optimizers, undo the updates that some of them made before the step could commit."""
        if (step := self._loop.prepared_step()) is not None:
            step.roll_back()
