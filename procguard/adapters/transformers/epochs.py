"""Emits ``on_epoch_begin`` and ``on_epoch_end`` events for ``ProcGuardTrainer``.

A replica that *heals* (loads state from a peer) may jump to another epoch, but Trainer keeps its position in
local loop variables that cannot be updated. Trainer is therefore configured to run all of training as one
long epoch, and this module derives the real epoch boundaries from ``global_step``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from transformers import TrainerCallback


class SkipEpochEnd(Exception):
    """Raised to suppress the ``on_epoch_end`` event that Trainer emits when its loop exits."""


class Epochs(TrainerCallback):
    """Calls the epoch hooks of the trainer's callbacks every ``steps_per_epoch`` steps."""

    def __init__(
        self, trainer: Any, steps_per_epoch: int, before_epoch: Callable[[], None] = lambda: None
    ) -> None:
        self._trainer, self._before_epoch = trainer, before_epoch
        self._steps_per_epoch = steps_per_epoch
        self.has_begun = self._has_ended = False
        self.needs_step_hooks = False
        """Whether the callbacks' ``on_step_begin`` must run again, because the replica healed mid-step."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.has_begun = True

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._before_epoch()
        if state.global_step % self._steps_per_epoch:
            self._trainer.on_epoch_resumed()

    def state(self) -> dict[str, Any]:
        """Return the state that a healing replica needs: whether the current epoch has ended."""
        return {"has_ended": self._has_ended}

    def on_heal(self, peer_state: dict[str, Any], step_before: int) -> bool:
        """If the heal moved this replica into a new epoch, call ``on_epoch_begin`` and return True.

        Args:
            peer_state: the result of ``state()`` on the peer.
            step_before: this replica's ``global_step`` before the heal.
        """
        self.needs_step_hooks = True
        if not self.has_begun:  # Trainer is about to call ``on_epoch_begin`` itself
            return False
        trainer, had_ended = self._trainer, self._has_ended
        self._has_ended = peer_state["has_ended"]
        is_same = (
            step_before // self._steps_per_epoch == trainer.state.global_step // self._steps_per_epoch
            and not had_ended
        )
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
        state.epoch = state.global_step / self._steps_per_epoch
        if self._trainer.manager.should_stop():
            control.should_training_stop = control.should_save = True
        if (
            state.global_step % self._steps_per_epoch or state.global_step >= state.max_steps
        ):  # Trainer itself calls ``on_epoch_end`` for the last epoch
            return control
        control = self._trainer.callback_handler.on_epoch_end(args, state, control)
        self._has_ended = True
        return control

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Raise ``SkipEpochEnd`` to hide an unwanted ``on_epoch_end`` event from the other callbacks.

        Trainer emits this event when its loop exits, even if ``on_step_end`` has already emitted it for this
        epoch. The duplicate would make the callbacks evaluate and save twice. This callback runs first, so
        the exception bypasses all the others. ``ProcGuardTrainer`` catches the exception.
        """
        manager = self._trainer.manager
        is_interrupted = manager.should_stop() and state.global_step < state.max_steps
        is_interrupted = is_interrupted and state.global_step % self._steps_per_epoch != 0
        # Also hide the event after a mid-epoch stop. The run that resumes from the checkpoint will emit it.
        if self._has_ended or (is_interrupted and manager.has_checkpoints):
            raise SkipEpochEnd
