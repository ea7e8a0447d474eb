"""The loop of Transformers 4.51 to 5.2, which is a single function with its position in local variables.

A resume assigns those variables. The Trainer's own resume cannot stand in for that: it forgets the sum of the
losses, and in some of these releases it misses the short step at the end of an epoch. The function is::

    on_train_begin()                                        # _begin_training
    for epoch in range(epochs_trained, num_train_epochs):
        on_epoch_begin()                                    # _begin_epoch
        for _ in range(updates_per_epoch):
            batches, num_items = get_batch_samples(...)     # _fetch
            for batch in batches:
                step += 1                                   # the batch's index in the epoch
        on_epoch_end()                                      # _on_epoch_end
        _maybe_log_save_evaluate()                          # _log_save_evaluate

To resume at batch 40 with 4 batches per update, ``_fetch`` adds 40 to ``step``, and answers the first 10
calls with no batches. The base class, in ``transformers_loop``, loads that 40 into ``_batches``. Its
``_skipped`` counts any batches before those, which the Trainer's own resume has left out.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any, TypedDict

import torch

from procguard.adapters.torch.internals.local_variables import LocalVariables
from procguard.adapters.torch.one_world.trainer_session import wrap
from procguard.adapters.torch.one_world.transformers_loop import Loop, Method
from procguard.adapters.torch.state.job import Part
from procguard.arrays.dtensors import local

VARIABLES = (
    "epochs_trained",
    "num_train_epochs",
    "resume_from_checkpoint",
    "steps_trained_in_current_epoch",
    "epoch_dataloader",
    "steps_in_epoch",
    "step",
    "tr_loss",
    "grad_norm",
    "learning_rate",
)
"""The local variables of ``Trainer._inner_training_loop`` that are read or assigned."""


class SingleFunctionLoop(Loop):
    """Completes ``Loop``, which wraps the Trainer's methods to save and resume it, for these releases."""

    HOOKS = (*Loop.HOOKS, "callback_handler.on_epoch_end", "_maybe_log_save_evaluate")

    def _install(self, patches: ExitStack, trainer: Any) -> None:
        super()._install(patches, trainer)
        self._is_first_fetch = self._is_epoch_ending = False
        self._fetches_to_skip = 0
        wrap(patches, trainer.callback_handler, "on_epoch_end", self._on_epoch_end)
        wrap(patches, trainer, "_maybe_log_save_evaluate", self._log_save_evaluate)

    def _begin_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if (variables := LocalVariables.of_caller(VARIABLES)) is None:
            raise self._replaced_loop_error()
        self._variables = self._patches.enter_context(closing(variables))
        self._first_epoch = variables["epochs_trained"]
        self._skipped = variables["steps_trained_in_current_epoch"]
        # If there is a saved state, this replaces ``_first_epoch`` and ``_skipped`` with its values.
        control = super()._begin_training(original, *args, **kwargs)
        self._epoch = variables["num_train_epochs"] if self._is_already_finished else self._first_epoch
        variables["epochs_trained"] = self._epoch
        variables["steps_trained_in_current_epoch"] = self._skipped
        if self._session.is_resuming:
            # Any value but None selects the Trainer's resume path. ``Loop`` keeps it from reading files
            # there.
            variables["resume_from_checkpoint"] = "ProcGuard"
        # No epoch will run, so ``_log_save_evaluate`` cannot end the training. ``_finish`` closes the
        # session.
        if self._epoch >= variables["num_train_epochs"]:
            self._finish()
        return control

    def _parts(self) -> dict[str, Part]:
        return super()._parts() | {"next_log": _NextLog(self._variables)}

    def _begin_epoch(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        control = super()._begin_epoch(original, *args, **kwargs)
        self._begin_batches(self._variables["epoch_dataloader"], self._variables["steps_in_epoch"])
        self._is_first_fetch = True
        return control

    def _fetch(self, original: Method, epoch_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_first_fetch:
            self._is_first_fetch = False
            self._loader = self._variables["epoch_dataloader"]  # ``resume_from_checkpoint`` replaces it
            self._fetches_to_skip = self._batches // self._trainer.args.gradient_accumulation_steps
            if self._session.is_resuming:
                self._variables["step"] += self._batches
                self._return_to_position()
        if self._fetches_to_skip:  # the loop always makes the fetches of a whole epoch
            self._fetches_to_skip -= 1
            return [], None
        return super()._fetch(original, epoch_iterator, *args, **kwargs)

    def _on_epoch_end(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._is_epoch_ending = True
        return original(*args, **kwargs)

    def _log_save_evaluate(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        """After ``on_epoch_end``, this is the last call of an epoch."""
        result = original(*args, **kwargs)
        if self._is_epoch_ending:
            self._is_epoch_ending = False
            self._end_epoch()
            is_last = self._epoch >= self._variables["num_train_epochs"]
            if is_last or self._trainer.control.should_training_stop:
                self._finish()
        return result


class NextLogRecord(TypedDict):
    tr_loss: Any
    """The sum of the losses since the last log entry."""
    grad_norm: Any
    learning_rate: Any


class _NextLog:
    """The values that the loop holds for its next log entry."""

    record_type = NextLogRecord

    def __init__(self, variables: LocalVariables) -> None:
        self._variables = variables

    def save(self) -> NextLogRecord:
        variables = self._variables
        return NextLogRecord(
            tr_loss=local(variables["tr_loss"]),
            grad_norm=local(variables["grad_norm"]),
            learning_rate=variables["learning_rate"],
        )

    def load(self, record: NextLogRecord) -> list[str]:
        device = self._variables["tr_loss"].device
        for name, value in record.items():
            self._variables[name] = value.to(device, copy=True) if isinstance(value, torch.Tensor) else value
        return []
