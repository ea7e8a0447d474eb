"""Postpones the commit of a step with non-finite gradients, so that the script can repair or drop them.

Other steps commit in ``training_step``, before Trainer clips the gradients and calls the script's hooks.

``ProcGuardTrainer._commit`` calls ``postpone``, and ``BaseTrainer`` calls ``end_step`` after each step. If a
commit fails, ``Commit`` *retries*: it runs the step's forward and backward passes again. The new gradients
then need the clipping and the hooks too, and the logged loss and norm must be those of the retry.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch

Commit = Callable[[Callable[[], None]], Any]
"""Commits the step and returns its loss. After each retry, it calls its argument to repeat the hooks."""


class _Pending(NamedTuple):
    model: Any
    commit: Commit
    earlier_loss: torch.Tensor
    """Trainer's running loss before this step, to which a retried step adds its own."""


class LateCommit:
    """Holds at most one postponed commit, which runs before the update or else at the end of the step."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._pending: _Pending | None = None
        self._hook: Any = None
        self._retried_norm: Any = None

    def postpone(self, model: Any, commit: Commit) -> None:
        """Commit just before the optimizer's update."""
        self._pending = _Pending(model, commit, self._trainer.loss_since_log.clone())
        if self._hook is None:  # registered late, so that it follows the script's own hooks
            self._hook = self._trainer.optimizer.optimizer.register_step_pre_hook(lambda *_: self._run())

    def end_step(self, norm: Any) -> Any:
        """Commit if the script has skipped the update. Return the gradient norm to log."""
        self._run()
        retried = self._retried_norm
        self._retried_norm = None
        return norm if retried is None else retried

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def _run(self) -> None:
        if self._pending is None:
            return
        model, commit, earlier_loss = self._pending
        self._pending = None
        attempt = self._trainer.manager.steps_begun()
        with torch.enable_grad():
            loss = commit(partial(self._run_hooks, model))
        # After a retry, Trainer's running loss still includes the discarded attempt, so replace that term.
        if attempt != self._trainer.manager.steps_begun() and loss.isfinite():
            self._trainer.loss_since_log.copy_(earlier_loss + loss)

    def _run_hooks(self, model: Any) -> None:
        self._retried_norm = self._trainer.run_gradient_hooks(model)
