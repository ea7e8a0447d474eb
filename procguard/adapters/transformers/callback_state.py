"""Saves and restores the state of Trainer callbacks, and warns about state that a restart would lose.

``ProcGuardTrainer`` uses this in a job with replicas. The state includes TensorBoard's log directory, whose
default name has a timestamp. All replicas thus log to one directory.
"""

from __future__ import annotations

import logging
import os
import time
from typing import Any

from transformers.integrations.integration_utils import TensorBoardCallback, default_logdir
from transformers.trainer_callback import EarlyStoppingCallback, ExportableState

from procguard.adapters.torch.replicas.trainers.change_summary import summarize
from procguard.adapters.torch.replicas.trainers.event_files import remove_own_events

_log = logging.getLogger(__name__)


class CallbackState:
    """Saves and restores the callbacks that define ``state_dict`` and ``load_state_dict``.

    Create one instance per ``train`` call, before ``on_train_begin``. ``ExportableState`` callbacks need no
    handling here, because they are saved in the ``TrainerState``.
    """

    def __init__(self, trainer: Any) -> None:
        callbacks = trainer.callback_handler.callbacks
        self._parameter_ids = {id(parameter) for parameter in trainer.model.parameters()}
        """A callback may reference the model, but parameter updates do not count as callback state."""
        self._saved = [callback for callback in callbacks if _has_state_dict(callback)]
        self._watched = [
            callback
            for callback in callbacks
            if callback not in self._saved
            and not isinstance(callback, ExportableState)
            and type(callback).__module__.partition(".")[0] not in ("transformers", "procguard")
        ]
        self._initial: dict[int, dict[str, Any]] = {}
        self._has_trained = False
        self._began_at = time.time()
        self._tensorboard_callbacks = [
            callback for callback in callbacks if _has_timestamped_log_dir(callback)
        ]
        for board in self._tensorboard_callbacks:
            board.logging_dir = os.path.join(trainer.args.output_dir, default_logdir())

    def state_dict(self) -> dict[str, Any]:
        states = {
            f"{index} {type(callback).__name__}": callback.state_dict()
            for index, callback in enumerate(self._saved)
        }
        return {"states": states, "runs": [callback.logging_dir for callback in self._tensorboard_callbacks]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for index, callback in enumerate(self._saved):
            name = f"{index} {type(callback).__name__}"
            if name in state["states"]:
                callback.load_state_dict(state["states"][name])
        for board, directory in zip(self._tensorboard_callbacks, state["runs"], strict=False):
            # The callback opens a new writer in ``logging_dir`` when it next logs. Before the first commit,
            # this process's event files hold no training, so they are removed.
            if board.tb_writer is not None and (board.logging_dir != directory or not self._has_trained):
                board.tb_writer.close()
                board.tb_writer = None
                if not self._has_trained:
                    remove_own_events(board.logging_dir, directory, self._began_at)
            board.logging_dir = directory

    def step_committed(self) -> None:
        """Warn once about each callback that has no ``state_dict`` but has changed since the first step."""
        self._has_trained = True
        for callback in tuple(self._watched):
            now = {name: summarize(value, self._parameter_ids) for name, value in vars(callback).items()}
            initial = self._initial.setdefault(id(callback), now)
            if changed := [name for name in now if name not in initial or now[name] != initial[name]]:
                self._watched.remove(callback)
                _log.warning(
                    "The callback %s changes %s during training, which a restarted replica does not restore. "
                    "If that affects the result, give the callback state_dict() and load_state_dict()",
                    type(callback).__name__,
                    ", ".join(changed),
                )


def is_out_of_patience(trainer: Any) -> bool:
    """Return whether an ``EarlyStoppingCallback`` has reached its limit, so that a resume stays stopped.

    Other callbacks do not count: one that stops at a time limit expects the next run to continue.
    """
    return any(
        callback.early_stopping_patience_counter >= max(1, callback.early_stopping_patience)
        for callback in trainer.callback_handler.callbacks
        if isinstance(callback, EarlyStoppingCallback)
    )


def _has_state_dict(callback: Any) -> bool:
    return all(callable(getattr(callback, name, None)) for name in ("state_dict", "load_state_dict"))


def _has_timestamped_log_dir(callback: Any) -> bool:
    if not isinstance(callback, TensorBoardCallback):
        return False
    return callback.tb_writer is None and vars(callback).get("logging_dir", "") is None
