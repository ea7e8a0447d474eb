"""The phases and counters of a hand-written epoch loop. This module does no I/O.

``EpochLoop`` reports the events. A step is a batch that is followed by an *update* (an optimizer step). It
*ends* later, when the ranks decide together whether to save it. A *pass* is one iteration over a loader.
"""

from __future__ import annotations

from enum import Enum, auto

from procguard.errors import UsageError


class Phase(Enum):
    CREATED = auto()
    """The script has not called ``epochs()``."""
    RUNNING = auto()
    INTERRUPTED = auto()
    """An error has left the loop in the middle of a step, so the live state must not be saved."""
    CLOSING = auto()
    """Training is over, and its last step is being saved."""
    CLOSING_UNUSED = auto()
    """The script closes a loop that it has never run."""
    CLOSED = auto()


class Step(Enum):
    """Combines two facts: whether the latest batch is counted as a step, and whether a step waits to end.

    A batch is counted only once, even if several optimizers step for it, as in a GAN. The usual cycle is::

        OPEN --updated--> UPDATED --end_step--> ENDED --batch_fetched--> OPEN

    An epoch's last step ends only at the next epoch's first request, and so takes this path::

        OPEN --updated--> UPDATED --begin_epoch--> DUE --end_step--> OPEN
    """

    OPEN = auto()
    """The next update is a new step. No step waits to end."""
    UPDATED = auto()
    """The batch is counted, and its step waits to end."""
    DUE = auto()
    """The next update is a new step, and an earlier step waits to end."""
    ENDED = auto()
    """The batch is counted, and no step waits to end."""


_BATCH_COUNTED = (Step.UPDATED, Step.ENDED)


class EpochMachine:
    """The state machine of one rank's loop. Each method is an event.

    Attributes:
        steps: the number of steps that this rank has trained.
        missed_steps: the number of the job's steps that it has not trained, because its passes were shorter.
    """

    def __init__(self) -> None:
        self.phase = Phase.CREATED
        self.step_state = Step.OPEN
        self.epoch = 0
        self.steps = 0
        self.missed_steps = 0
        self._steps_before_epoch = 0
        self._last_read_epoch: int | None = None

    @property
    def is_in_loop(self) -> bool:
        return self.phase in (Phase.RUNNING, Phase.INTERRUPTED)

    @property
    def is_step_complete(self) -> bool:
        return self.step_state in (Step.UPDATED, Step.DUE)

    @property
    def has_epoch_trained(self) -> bool:
        return self.steps > self._steps_before_epoch

    @property
    def has_epoch_read_loader(self) -> bool:
        return self._last_read_epoch == self.epoch

    # --- the loop -----------------------------------------------------------------------------------

    def begin(self) -> None:
        if self.phase is not Phase.CREATED:
            raise UsageError(
                "this Checkpointer has already run its epochs; use one loop for all phases of training, or "
                "give each phase its own Checkpointer and directory"
            )
        self.phase = Phase.RUNNING

    def error_raised(self) -> None:
        if self.phase is Phase.RUNNING and not self.is_step_complete:
            self.phase = Phase.INTERRUPTED

    def stop_training(self) -> None:
        if self.phase is Phase.CREATED:
            self.phase = Phase.CLOSING_UNUSED
        elif self.is_in_loop:
            self.phase = Phase.CLOSING

    def close(self) -> None:
        self.phase = Phase.CLOSED

    # --- epochs -------------------------------------------------------------------------------------

    def begin_epoch(self) -> None:
        self._steps_before_epoch = self.steps
        self._last_read_epoch = None
        self._leave_batch()

    def end_epoch(self) -> None:
        """Advance the epoch.

        An epoch that the script leaves before its first update is repeated by the next launch.
        """
        if self.phase is Phase.RUNNING or self.has_epoch_trained:
            self.epoch += 1

    def loader_read(self) -> None:
        self._last_read_epoch = self.epoch

    # --- steps --------------------------------------------------------------------------------------

    def batch_fetched(self, *, is_evaluation: bool) -> None:
        self.loader_read()
        # An evaluation may not run on all ranks, so it ends no step, and a waiting one stays due. The request
        # for a training batch has already ended the previous step.
        if is_evaluation:
            self._leave_batch()
        else:
            self.step_state = Step.OPEN

    def _leave_batch(self) -> None:
        self.step_state = Step.DUE if self.is_step_complete else Step.OPEN

    def updated(self) -> bool:
        """Return whether the update counts as a new step."""
        if self.step_state in _BATCH_COUNTED:
            return False
        self.step_state = Step.UPDATED
        self.steps += 1
        return True

    def peers_wait(self) -> None:
        """Make a step wait to end, even without an update, because the other ranks are about to end one.

        That happens after an epoch in which the ranks had different numbers of batches.
        """
        self.step_state = Step.UPDATED if self.step_state in _BATCH_COUNTED else Step.DUE

    def end_step(self) -> None:
        if self.phase in (Phase.CREATED, Phase.CLOSING_UNUSED):
            raise UsageError("with loader=, train inside of `for epoch in checkpointer.epochs(count)`")
        self.step_state = Step.ENDED if self.step_state in _BATCH_COUNTED else Step.OPEN

    def job_reached(self, step: int) -> None:
        """Record the job's step. If it is 5, and this rank has trained 3 batches, it has missed 2 steps."""
        self.missed_steps = max(self.missed_steps, step - self.steps)
