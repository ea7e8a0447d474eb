"""Rejects ``Trainer`` options that cannot work when replicas join and leave during training."""

from __future__ import annotations

from typing import Any

from lightning.pytorch.callbacks import (
    BatchSizeFinder,
    GradientAccumulationScheduler,
    LearningRateFinder,
    StochasticWeightAveraging,
)

from procguard.errors import UsageError

BATCH_COUNT_EXAMPLES = {
    "limit_train_batches": "limit_train_batches=100",
    "val_check_interval": "val_check_interval=100, check_val_every_n_epoch=None",
}
"""A valid example for each ``Trainer`` argument that must not be a fraction of an epoch."""
SEARCH_HINT = "run the search once without this strategy, then use the result on all replicas"
UNSUPPORTED_CALLBACKS = {
    BatchSizeFinder: f"is not supported because all replicas must use the same batch size; {SEARCH_HINT}",
    GradientAccumulationScheduler: (
        "is not supported because data sharding requires a fixed number of batches per step; use one value "
        "for all epochs, such as Trainer(accumulate_grad_batches=4)"
    ),
    LearningRateFinder: (
        f"is not supported because all replicas must use the same learning rate; {SEARCH_HINT}"
    ),
    StochasticWeightAveraging: (
        "is not supported because a restarted replica cannot restore its schedule; use EMAWeightAveraging"
    ),
}


def reject_unsupported_options(trainer: Any, *, has_fixed_epochs: bool = False) -> None:
    """Raise ``UsageError`` for the first unsupported callback or option.

    ``has_fixed_epochs`` is whether each epoch has a known number of whole steps.
    """
    for callback in trainer.callbacks:
        for kind, reason in UNSUPPORTED_CALLBACKS.items():
            if isinstance(callback, kind):
                raise UsageError(f"{type(callback).__name__} {reason}")
    if trainer.overfit_batches > 0:
        raise UsageError(
            f"Trainer(overfit_batches={trainer.overfit_batches}) is not supported because each epoch "
            "continues where the previous one ended. Use a DataLoader over a subset, such as "
            "torch.utils.data.Subset(dataset, range(320))"
        )
    if not has_fixed_epochs:
        _reject_epoch_fractions(trainer)
        _reject_partial_steps(trainer)


def _reject_epoch_fractions(trainer: Any) -> None:
    """Reject intervals that are a fraction of an epoch.

    Lightning would reject them later, with a misleading message about ``IterableDataset``.
    """
    for name, example in BATCH_COUNT_EXAMPLES.items():
        value = getattr(trainer, name, 1.0)  # the attribute is missing if val_check_interval is a duration
        if 0 < value < 1:
            raise UsageError(
                f"Trainer({name}={value}) is a fraction of an epoch, but the epoch length depends on the "
                f"number of replicas; specify a number of batches, such as Trainer({example})"
            )


def _reject_partial_steps(trainer: Any) -> None:
    """Require ``limit_train_batches`` to be a multiple of ``accumulate_grad_batches``.

    Otherwise Lightning would run the epoch's last optimizer step on gradients that were never averaged.
    """
    limit = trainer.limit_train_batches
    accumulation_steps = trainer.accumulate_grad_batches
    if isinstance(limit, int) and limit % accumulation_steps:
        name = "fast_dev_run" if trainer.fast_dev_run else "limit_train_batches"
        raise UsageError(
            f"Trainer({name}={limit}) must be a multiple of accumulate_grad_batches={accumulation_steps}, "
            f"such as {name}={limit + -limit % accumulation_steps}"
        )
