"""The loop of Transformers 5.3 and later, which is split into methods that pass on its position.

Suppose that a script has used ``resume_from_checkpoint`` at batch 10 of epoch 3, and that the newest snapshot
is from batch 14. The base class then loads ``_first_epoch = 3``, ``_skipped = 10`` and ``_batches = 4``:

1. ``_run_epoch`` returns immediately for epochs 0 to 2.
2. In epoch 3, it tells the Trainer that 14 batches are trained, so that the Trainer's counters are right.
3. ``_skip_batches`` lets the Trainer skip only 10, which gives it the same loader as before the restart.
4. At the first fetch, the base class advances that loader by the other 4, with their saved RNG state.

Without ``resume_from_checkpoint``, ``_skipped`` is 0.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import ExitStack
from typing import Any

from procguard.adapters.torch.one_world.trainer_session import wrap
from procguard.adapters.torch.one_world.transformers_loop import VERSIONS, Loop, Method
from procguard.adapters.torch.state.declared import Registered
from procguard.adapters.torch.state.job import Part
from procguard.arrays.dtensors import local

EPOCH_ARGUMENTS = (
    "train_dataloader",
    "steps_in_epoch",
    "resume_from_checkpoint",
    "epochs_trained",
    "steps_trained_in_current_epoch",
)
"""The arguments of ``Trainer._run_epoch`` that are read or replaced."""


class SplitLoop(Loop):
    """Completes ``Loop``, which wraps the Trainer's methods to save and resume it, for these releases."""

    HOOKS = (
        *Loop.HOOKS,
        "_init_training_state",
        "_run_epoch",
        "_finalize_training",
        "_maybe_log_save_evaluate",
    )
    ALWAYS_RESTORED = (*Loop.ALWAYS_RESTORED, "_initial_global_step", "_initial_num_input_tokens_seen")

    @classmethod
    def require_hooks(cls, package: Any, trainer: Any) -> None:
        super().require_hooks(package, trainer)
        spec = inspect.getfullargspec(trainer._run_epoch)
        missing = [name for name in EPOCH_ARGUMENTS if name not in (*spec.args, *spec.kwonlyargs)]
        if missing and not spec.varkw:
            raise VERSIONS.error(package, f"Trainer._run_epoch does not take {', '.join(missing)}")
        if not hasattr(sys.modules["transformers.trainer"], "skip_first_batches"):
            VERSIONS.require(package, trainer, ["get_resumed_dataloader"])

    def _install(self, patches: ExitStack, trainer: Any) -> None:
        super()._install(patches, trainer)
        wrap(patches, trainer, "_init_training_state", self._init_training_state)
        wrap(patches, trainer, "_run_epoch", self._run_epoch)
        wrap(patches, trainer, "_finalize_training", self._finalize_training)
        self._last_step: dict[str, Any] = {}
        wrap(patches, trainer, "_maybe_log_save_evaluate", self._log_save_evaluate)
        if hasattr(trainer, "get_resumed_dataloader"):
            wrap(patches, trainer, "get_resumed_dataloader", self._skip_batches)
        else:
            wrap(patches, sys.modules["transformers.trainer"], "skip_first_batches", self._skip_batches)

    def _parts(self) -> dict[str, Part]:
        last_step = Registered()
        last_step.add("values", self._last_step.update, self._last_step.copy)
        return super()._parts() | {"last_step": last_step}

    def _log_save_evaluate(
        self, original: Method, tr_loss: Any, grad_norm: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Remember the last step's gradient norm and learning rate, and supply them if they are missing.

        A stream's epoch may end directly after the resume, and its log entry describes the last step.
        """
        if (rate := kwargs.get("learning_rate")) is not None:
            self._last_step.update(epoch=self._epoch, norm=local(grad_norm), rate=rate)
        elif self._last_step.get("epoch") == self._epoch and "learning_rate" in kwargs:
            grad_norm = self._last_step["norm"]
            kwargs["learning_rate"] = self._last_step["rate"]
        return original(tr_loss, grad_norm, *args, **kwargs)

    def _init_training_state(self, original: Method, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        # A snapshot can be loaded only later, and may be older than the Trainer's own checkpoint.
        self._first_epoch, self._skipped, *others = original(*args, **kwargs)
        # So the Trainer starts at epoch 0, and ``_run_epoch`` returns immediately for the trained epochs.
        return 0, 0, *others

    def _run_epoch(self, original: Method, *args: Any, **arguments: Any) -> Any:
        trainer = self._trainer
        if self._is_epoch_already_trained:
            trainer.control.should_training_stop = self._is_already_finished
            self._epoch += 1
            return None
        # ``_begin_batches`` opens a context in this stack, which records the Trainer's ``iter`` call.
        with self._recording_iter:
            self._begin_batches(arguments["train_dataloader"], arguments["steps_in_epoch"])
            if self._session.is_resuming:
                # Any value but None selects the Trainer's resume path. ``Loop`` keeps it from reading files
                # there.
                arguments["resume_from_checkpoint"] = "ProcGuard"
            trained = self._skipped + self._batches
            arguments |= {"epochs_trained": self._first_epoch, "steps_trained_in_current_epoch": trained}
            result = original(*args, **arguments)
        self._end_epoch()
        return result

    def _skip_batches(
        self, original: Method, dataloader: Any, num_batches: int = 0, *args: Any, **kwargs: Any
    ) -> Any:
        self._loader = original(dataloader, self._skipped, *args, **kwargs) if self._skipped else dataloader
        return self._loader

    def _finalize_training(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._finish()
        return original(*args, **kwargs)
