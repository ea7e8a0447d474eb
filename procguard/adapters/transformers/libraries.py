"""Recognizes the ``Trainer`` subclasses of TRL and sentence-transformers, without importing them."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from procguard.adapters.patching import replaced

GENERATING_TRAINERS = ("GRPOTrainer", "RLOOTrainer", "DistillationTrainer")


def generates_samples(trainer: Any) -> bool:
    """Return whether a trainer generates from a batch of prompts, and uses the result in several batches."""
    return _inherits(trainer, "trl.trainer.", *GENERATING_TRAINERS)


def is_repeat_sampler(sampler: Any) -> bool:
    """Return whether a sampler yields ``batch_size`` prompts ``repeat_count`` times, as TRL's does."""
    return _inherits(sampler, "trl.", "RepeatSampler")


def drops_last_on_several_ranks(args: Any) -> bool:
    """Return whether the arguments turn on ``dataloader_drop_last`` under torchrun."""
    return _inherits(
        args,
        "sentence_transformers.",
        "BaseTrainingArguments",
        "SentenceTransformerTrainingArguments",
        "CrossEncoderTrainingArguments",
    )


def gathers_negatives(trainer: Any) -> bool:
    """Return whether a loss of sentence-transformers compares each sample with those of all ranks."""
    loss = vars(trainer).get("loss")
    losses = loss.values() if isinstance(loss, dict) else [loss]
    parts = (part for loss in losses if hasattr(loss, "modules") for part in loss.modules())
    return any(getattr(part, "gather_across_devices", False) for part in parts)


def without_completion_logs(trainer: Any) -> AbstractContextManager[None]:
    """Keep TRL from writing its table of completions, which it does on rank 0 of every replica."""
    attributes = vars(trainer)  # only some of TRL's trainers have this option
    return replaced(attributes, {"log_completions": False} if attributes.get("log_completions") else {})


def _inherits(value: Any, package: str, *names: str) -> bool:
    return any(base.__module__.startswith(package) and base.__name__ in names for base in type(value).__mro__)
