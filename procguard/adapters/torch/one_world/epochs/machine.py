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
    OPEN = auto()
    """No update has followed the latest batch."""
    UPDATED = auto()
    """The step can end. Further updates for the same batch belong to it."""
    DUE = auto()
    """The step can end, and an evaluation or an epoch has begun. Another update is another step."""
    ENDED = auto()
    """The step has ended, and the next batch has not arrived."""


class EpochMachine:
    """The state machine of one rank's loop. Each method is an event.

    Attributes:
        steps: the number of steps that this rank has trained.
        missed_steps: the number of the job's steps that it has not trained, because its passes were shorter.
    """

    def __init__(self) -> None:
        self.phase = Phase.CREATED
        self.step = Step.OPEN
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
        return self.step in (Step.UPDATED, Step.DUE)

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
        if is_evaluation:
            self._leave_batch()
        else:
            self.step = Step.OPEN

    def _leave_batch(self) -> None:
        self.step = Step.DUE if self.is_step_complete else Step.OPEN

    def updated(self) -> bool:
        """Return whether the update counts as a new step."""
        if self.step in (Step.UPDATED, Step.ENDED):
            return False
        self.step = Step.UPDATED
        self.steps += 1
        return True

    def peers_wait(self) -> None:
        """The other ranks are about to end a step, which this rank must end with them."""
        self.step = Step.UPDATED if self.step in (Step.UPDATED, Step.ENDED) else Step.DUE

    def end_step(self) -> None:
        if self.phase in (Phase.CREATED, Phase.CLOSING_UNUSED):
            raise UsageError("with loader=, train inside of `for epoch in checkpointer.epochs(count)`")
        self.step = Step.ENDED if self.step in (Step.UPDATED, Step.ENDED) else Step.OPEN

    def job_reached(self, step: int) -> None:
        self.missed_steps = max(self.missed_steps, step - self.steps)
