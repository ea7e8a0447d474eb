"""Emits ``on_epoch_begin`` and ``on_epoch_end`` events for ``ProcGuardTrainer``.

A replica that *heals* (loads state from a peer) may jump to another epoch, but Trainer keeps its position in
local loop variables that cannot be updated. Trainer is therefore configured to run all of training as one
long epoch, and this module derives the real epoch boundaries from ``global_step``.

``Epochs`` is itself the first callback, so it also receives the events that it emits. ``ProcGuardTrainer``
calls the methods that are not events: ``state``, ``resume`` and ``on_heal`` for snapshots and heals, ``save``
and ``load`` for Trainer's own checkpoints, and ``end_if_requested``. It also acts on ``needs_step_hooks``.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from procguard.system.files import exists

SKIPPED_STEPS_FILE = "procguard_skipped_steps.txt"


class SkipEpochEnd(Exception):
    """Raised to suppress the ``on_epoch_end`` event that Trainer emits when its loop exits."""


class DeferredEpochStop(TrainerCallback):
    """Delays ``should_epoch_stop`` until the step ends, since peers need its gradients. Must come last."""

    _is_requested = False

    def on_substep_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._is_requested |= control.should_epoch_stop
        control.should_epoch_stop = False

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        control.should_epoch_stop |= self._is_requested
        self._is_requested = False


class Epochs(TrainerCallback):
    """Calls the epoch hooks of the trainer's callbacks every ``steps_per_epoch`` steps."""

    def __init__(
        self, trainer: Any, steps_per_epoch: int, before_epoch: Callable[[], None] = lambda: None
    ) -> None:
        self._trainer = trainer
        self._before_epoch = before_epoch
        self._steps_per_epoch = steps_per_epoch
        self.has_begun = False
        """Whether training has begun."""
        self._has_ended = False
        """Whether an epoch has ended, and ``on_epoch_begin`` is still due for the next."""
        self.needs_step_hooks = False
        """Whether the callbacks' ``on_step_begin`` must run again, because the replica healed mid-step."""
        self._skipped = 0
        """The steps that ``should_epoch_stop`` has cut from epochs."""

    @property
    def position(self) -> int:
        """The step that the job would be at if all its epochs had been complete."""
        return int(self._trainer.state.global_step + self._skipped)

    @property
    def is_at_limit(self) -> bool:
        """Like Trainer, end at ``max_steps``, or after as many epochs as those steps normally take."""
        state = self._trainer.state
        end = state.max_steps + -state.max_steps % self._steps_per_epoch
        return bool(state.global_step >= state.max_steps or self.position >= end)

    def end_if_requested(self, skip_data: Callable[[int], None]) -> bool:
        """Handle ``should_epoch_stop``, which would end Trainer's only epoch. Return whether one ended."""
        trainer = self._trainer
        control = trainer.control
        is_requested = control.should_epoch_stop
        control.should_epoch_stop = False
        if not is_requested or self._has_ended or self.is_at_limit:
            return False
        self._skipped += -self.position % self._steps_per_epoch
        skip_data(self.position // self._steps_per_epoch)
        control.should_training_stop |= self.is_at_limit
        trainer.control = trainer.callback_handler.on_epoch_end(trainer.args, trainer.state, control)
        trainer.control.should_epoch_stop = False
        self._has_ended = True
        return True

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.has_begun = True

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._before_epoch()
        if self.position % self._steps_per_epoch:
            # The loaded state already has the effects of this event, so the trainer prepares to undo them.
            self._trainer.on_epoch_resumed()

    def state(self) -> dict[str, Any]:
        return {"has_ended": self._has_ended, "skipped": self._skipped}

    def resume(self, state: dict[str, Any]) -> None:
        self._skipped = state.get("skipped", 0)

    def save(self, checkpoint: Path) -> None:
        if self._skipped:
            (checkpoint / SKIPPED_STEPS_FILE).write_text(str(self._skipped))

    def load(self, checkpoint: Path) -> None:
        if exists(file := checkpoint / SKIPPED_STEPS_FILE):
            self._skipped = int(file.read_text())

    def on_heal(self, peer_state: dict[str, Any], step_before: int) -> bool:
        """If the heal moved this replica into a new epoch, call ``on_epoch_begin`` and return True.

        Args:
            peer_state: the result of ``state()`` on the peer.
            step_before: this replica's ``global_step`` before the heal.
        """
        self.needs_step_hooks = True
        epoch_before = (step_before + self._skipped) // self._steps_per_epoch
        self.resume(peer_state)
        if not self.has_begun:  # Trainer is about to call ``on_epoch_begin`` itself
            return False
        trainer = self._trainer
        had_ended = self._has_ended
        self._has_ended = peer_state["has_ended"]
        is_same = epoch_before == self.position // self._steps_per_epoch and not had_ended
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
        state.epoch = self.position / self._steps_per_epoch
        if self._trainer.manager.should_stop():
            control.should_training_stop = True
            control.should_save = True
        control.should_training_stop |= self.is_at_limit
        # Trainer itself calls ``on_epoch_end`` for the last epoch.
        if self.position % self._steps_per_epoch or self.is_at_limit:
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
        is_interrupted = is_interrupted and self.position % self._steps_per_epoch != 0
        # Also hide the event after a mid-epoch stop. The run that resumes from the checkpoint will emit it.
        if self._has_ended or (is_interrupted and manager.has_checkpoints):
            raise SkipEpochEnd
