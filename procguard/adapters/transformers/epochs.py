"""Epoch boundaries for a run that Transformers treats as a single long epoch.

Trainer's loops count batches in local variables, which a healing replica cannot restore. Trainer therefore
runs one epoch for the whole run, and this module derives the real epochs from the committed steps.
"""

from __future__ import annotations

from typing import Any

from transformers import TrainerCallback


class SkipEpochEnd(Exception):
    """Raised to skip Trainer's final ``on_epoch_end``.

    The callbacks have either received that event already, or will receive it after training resumes.
    """


class Epochs(TrainerCallback):
    """Sends the epoch events to the trainer's callbacks.

    Args:
        trainer: the trainer whose callbacks are notified.
        steps: the number of steps per epoch.
    """

    def __init__(self, trainer: Any, steps: int) -> None:
        self._trainer = trainer
        self._steps = steps
        self.has_begun = self._has_ended = False
        self.needs_step_hooks = False
        """Whether ``on_step_begin`` must run again, because a peer's state was loaded after it ran."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.has_begun = True

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step % self._steps:
            self._trainer.on_epoch_resumed()

    def state(self) -> dict[str, Any]:
        """Return the state that a healing replica needs: whether the current epoch has ended."""
        return {"has_ended": self._has_ended}

    def healed(self, peer: dict[str, Any], step_before: int) -> bool:
        """After a heal, call ``on_epoch_begin`` if the peer is in a new epoch. Return True if so.

        Args:
            peer: the ``Epochs`` state of the replica that this replica healed from.
            step_before: this replica's ``global_step`` before the heal.
        """
        self.needs_step_hooks = True
        if not self.has_begun:  # Trainer is about to begin the epoch
            return False
        trainer, had_ended = self._trainer, self._has_ended
        self._has_ended = peer["has_ended"]
        is_same = step_before // self._steps == trainer.state.global_step // self._steps and not had_ended
        if self._has_ended or is_same:
            return False
        trainer.control = trainer.callback_handler.on_epoch_begin(
            trainer.args, trainer.state, trainer.control
        )
        return True

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        self.needs_step_hooks = False
        if self._has_ended:
            self._has_ended = False
            return self._trainer.callback_handler.on_epoch_begin(args, state, control)
        return control

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        state.epoch = state.global_step / self._steps
        if self._trainer.manager.should_stop():
            control.should_training_stop = control.should_save = True
        if (
            state.global_step % self._steps or state.global_step >= state.max_steps
        ):  # Trainer ends the last epoch itself
            return control
        control = self._trainer.callback_handler.on_epoch_end(args, state, control)
        self._has_ended = True
        return control

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Raise ``SkipEpochEnd`` if the other callbacks must not receive this event.

        They run after this callback, and would otherwise evaluate and save twice for the same epoch.
        """
        manager = self._trainer.manager
        is_interrupted = manager.should_stop() and state.global_step < state.max_steps
        is_interrupted = is_interrupted and state.global_step % self._steps != 0
        # If training stops within an epoch, the run that resumes from the checkpoint ends that epoch.
        if self._has_ended or (is_interrupted and manager.has_checkpoints):
            raise SkipEpochEnd
