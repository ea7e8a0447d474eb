"""The self-test's scripts for ``--auto-prepare``. They train as the reference does, until stopped.

The *reference* is the plain PyTorch loop in ``trainer``. The weights must match its weights, so these scripts
use no shuffling, gradient clipping or learning rate schedule.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from procguard.adapters.tested_versions import TESTED, minor_release
from procguard.selftest.workload import Workload

STEPS = 1_000_000
REQUIREMENTS = {
    "transformers": {
        "transformers": TESTED["transformers"].oldest,
        "accelerate": TESTED["accelerate"].oldest,
    },
    "lightning": {"lightning": TESTED["lightning"].oldest},
    "pytorch_lightning": {"pytorch_lightning": TESTED["pytorch_lightning"].oldest},
}
"""The packages that each framework needs, with their oldest supported releases."""


def find_framework() -> str | None:
    """Return the first supported framework that is installed. The time limit has room for only one."""
    for framework, packages in REQUIREMENTS.items():
        if all(_is_installed(package, oldest) for package, oldest in packages.items()):
            return framework
    return None


def _is_installed(package: str, oldest: str) -> bool:
    try:
        return minor_release(version(package)) >= minor_release(oldest)
    except PackageNotFoundError:
        return False


def train_with(framework: str, workload: Workload, committed: Callable[[int], None]) -> None:
    train = _train_transformers if framework == "transformers" else _train_lightning
    train(import_module(framework), workload, committed)


def _train_transformers(transformers: Any, workload: Workload, committed: Callable[[int], None]) -> None:
    class ReportCommits(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            committed(state.global_step)

    class Trainer(transformers.Trainer):  # type: ignore[misc]
        def _get_train_sampler(self, *_: Any) -> Any:
            return SequentialSampler(self.train_dataset)

        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            return model(**inputs)

    is_on_cpu = workload.device.type == "cpu"
    arguments = transformers.TrainingArguments(
        output_dir="output",
        max_steps=STEPS,
        per_device_train_batch_size=_batch_size(workload),
        lr_scheduler_type="constant",
        max_grad_norm=0,
        use_cpu=is_on_cpu,
        ddp_backend="gloo" if is_on_cpu else "nccl",
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(
        workload.model,
        arguments,
        train_dataset=[{"tokens": tokens} for tokens in workload.tokens],
        optimizers=(workload.optimizer, None),
        callbacks=[ReportCommits()],
    ).train()


def _train_lightning(lightning: Any, workload: Workload, committed: Callable[[int], None]) -> None:
    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = workload.model

        def training_step(self, tokens: torch.Tensor) -> Any:
            return self.model(tokens)

        def on_train_batch_end(self, *_: Any) -> None:
            committed(self.global_step)

        def configure_optimizers(self) -> Any:
            return workload.optimizer

        def train_dataloader(self) -> Any:
            sampler = DistributedSampler(workload.tokens, shuffle=False)
            return DataLoader(workload.tokens, _batch_size(workload), sampler=sampler)

    lightning.Trainer(
        accelerator=workload.device.type,
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        max_steps=STEPS,
        barebones=True,
    ).fit(Module())


def _batch_size(workload: Workload) -> int:
    return workload.global_batch_size // int(os.environ["WORLD_SIZE"])
