"""Rejects ``Trainer`` options that cannot work when replicas join and leave."""

from __future__ import annotations

from typing import Any

from procguard.errors import UsageError


def reject_unsupported_options(trainer: Any) -> None:
    """Raise ``UsageError`` if the trainer's arguments request an unsupported feature."""
    args = trainer.args
    refused = (
        (
            args.n_gpu > 1,
            f"ProcGuardTrainer uses one device per process (got {args.n_gpu}); launch the replica with "
            f"torchrun --nproc-per-node={args.n_gpu}, or set CUDA_VISIBLE_DEVICES",
        ),
        (
            trainer.is_deepspeed_enabled,
            "DeepSpeed is not supported because it updates the weights before the step commits; remove "
            "deepspeed from TrainingArguments",
        ),
        (
            "layerwise" in args.optim or "lomo" in args.optim,
            f"optim={str(args.optim.value)!r} is not supported because it updates the weights during the "
            "backward pass, before the step commits; use an optimizer such as 'galore_adamw' or "
            "'adamw_torch'",
        ),
        (
            args.auto_find_batch_size,
            "auto_find_batch_size=True is not supported because all replicas must use the same batch size; "
            "set per_device_train_batch_size and gradient_accumulation_steps instead",
        ),
        (
            args.train_sampling_strategy not in {"random", "sequential", "group_by_length"},
            f"train_sampling_strategy={args.train_sampling_strategy!r} is not supported because its batches "
            "cannot be redistributed when replicas join or leave; use 'random' or 'group_by_length'",
        ),
    )
    for is_asked_for, why in refused:
        if is_asked_for:
            raise UsageError(why)
