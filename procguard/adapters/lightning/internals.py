"""The counters of Lightning's training loops (epochs, batches, steps), which a replica that heals takes over.

Lightning restores them from a checkpoint before training begins. A replica heals in the middle of a step,
with all loops running. It is to have the others' counters as they were when that step began, and on top what
it has counted itself since then.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from lightning.pytorch.loops.loop import _Loop
from lightning.pytorch.loops.progress import _BaseProgress

STEPPED = "batches_that_stepped"
"""What loggers count."""
OPTIMIZER = "epoch_loop.automatic_optimization.optim_progress"


class TrainingLoops:
    """Of one ``Trainer``."""

    def __init__(self, trainer: Any) -> None:
        self._fit = trainer.fit_loop
        self._epoch = trainer.fit_loop.epoch_loop
        self._progress = dict(_progress(self._fit))
        self._at_step = self._counters()
        self.has_validated = False
        """Then it is known what validations log."""

    @property
    def epochs_done(self) -> int:
        """Epochs that training has gone through."""
        done: int = self._fit.epoch_progress.current.processed
        return done

    def begin_step(self) -> None:
        """The batch of a new step is about to be fetched."""
        self._at_step = self._counters()

    def begin_step_again(self) -> None:
        """The step did not commit. Replicas that have tried it more often than others still count alike."""
        optimizer = self._epoch.automatic_optimization.optim_progress.optimizer
        optimizer.zero_grad.load_state_dict(self._at_step[OPTIMIZER]["optimizer"]["zero_grad"])

    def is_of_training(self, metric: str, *, after_validation: bool, each_step: bool = False) -> bool:
        """Whether who reads it finds what was logged while training, where a validation may log it, too.

        Args:
            after_validation: it is read then; else when an epoch ends, or after ``each_step``.
        """
        trained, trainer = _logged(self._epoch._results, metric), self._epoch.trainer
        if not trained or not trainer.enable_validation or each_step:
            return bool(trained)
        validates_last = trainer.val_check_interval == 1.0 and trainer.check_val_every_n_epoch == 1
        if not after_validation and (not validates_last or any(each.on_epoch for each in trained)):
            return True
        return self.has_validated and not _logged(self._epoch.val_loop._results, metric)

    def state_dict(self) -> dict[str, Any]:
        """The counters as the step began, whatever has been counted since."""
        return self._at_step

    def load_state_dict(self, theirs: dict[str, Any]) -> None:
        """Take over another replica's, which is in the same step."""
        counted = self._counters()
        for name, progress in self._progress.items():
            progress.load_state_dict(_sum(theirs[name], counted[name], self._at_step[name]))
        self._epoch._batches_that_stepped = (
            theirs[STEPPED] + self._epoch._batches_that_stepped - self._at_step[STEPPED]
        )
        self._at_step = theirs

    def validate_within(self, context: Callable[[], AbstractContextManager[None]]) -> None:
        """Have each validation run in one, from before its loaders start their workers."""
        validation = self._epoch.val_loop

        def run() -> Any:
            with context():
                return type(validation).run(validation)

        validation.run = run

    def loaders(self) -> list[Any]:
        """What the present epoch iterates over."""
        return [*self._fit._combined_loader.flattened]

    def do_not_read_ahead(self) -> None:
        """Lightning reads a batch ahead where a loader has no length, to know which one is the last. Here the
        next batch is known only after the step, and ``tell_last`` tells."""
        self._fit._data_fetcher.prefetch_batches = 0

    def tell_last(self, is_last: bool) -> None:
        """Whether the data's epoch ends with the batch that was just fetched. Lightning's may end before."""
        fetcher, progress, trainer = self._fit._data_fetcher, self._epoch.batch_progress, self._fit.trainer
        if fetcher.length is not None:  # limit_train_batches, up to which it counts
            fetcher.fetched = fetcher.length if is_last else progress.current.ready
            is_last = fetcher.fetched >= fetcher.length
            if isinstance(getattr(trainer, "val_check_interval", None), float):  # when the epoch ends
                trainer.val_check_batch = math.inf
        fetcher.done = progress.is_last_batch = is_last

    def fetch(self) -> Any:
        """The next batch, as the training loop gets it."""
        batch, _, _ = next(self._fit._combined_loader)
        return batch

    def accumulate(self, batch: Any, ahead: int, optimizer: Any) -> None:
        """Run ``training_step`` and ``backward`` on a batch that comes so many before the present one."""
        batch_idx = self._epoch.batch_idx - ahead
        arguments = self._epoch._build_kwargs({}, batch, batch_idx)
        self._epoch.automatic_optimization._make_closure(arguments, optimizer, batch_idx)()

    def _counters(self) -> dict[str, Any]:
        found = {name: _numbers(progress) for name, progress in self._progress.items()}
        return found | {STEPPED: self._epoch._batches_that_stepped}


def _progress(loop: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in vars(loop).items():
        if isinstance(value, _BaseProgress):
            yield prefix + name, value
        elif isinstance(value, _Loop):
            yield from _progress(value, f"{prefix}{name}.")


def _logged(results: Any, metric: str) -> list[Any]:
    """How it was logged there, if it was. With several loaders each has names of its own."""
    logged = [each.meta for each in results.values()]
    return [each for each in logged if metric in map(partial(_named, each), (None, True, False))]


def _named(meta: Any, on_step: bool | None) -> str:
    suffix = f"/dataloader_idx_{meta.dataloader_idx}" if meta.add_dataloader_idx else ""
    name: str = meta.name if on_step is None else meta.forked_name(on_step)
    return name if meta.dataloader_idx is None else name + suffix


def _numbers(progress: Any) -> dict[str, Any]:
    """Its ``state_dict``, for a quarter of the time: this is asked for at each step."""
    return {
        name: _numbers(value) if isinstance(value, _BaseProgress) else value
        for name, value in vars(progress).items()
    }


def _sum(theirs: Any, ours: Any, ours_before: Any) -> Any:
    """Their counters, and what ours have grown by."""
    if isinstance(ours, dict):
        return {name: _sum(theirs[name], ours[name], ours_before[name]) for name in ours}
    return ours if isinstance(ours, bool) else theirs + ours - ours_before
