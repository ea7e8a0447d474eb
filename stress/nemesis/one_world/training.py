"""What the training scripts of ``--one-world`` share. They also run under torchrun, without ProcGuard."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from stress.nemesis import problem
from stress.nemesis.worker import Worker

STEPS_MAX = 3000


class Augmented:
    """A dataset whose noise depends on the RNG state of the process that loads it."""

    def __init__(self, features: torch.Tensor, targets: torch.Tensor) -> None:
        self._features, self._targets = features, targets

    def __len__(self) -> int:
        return len(self._features)

    def __getitem__(self, index: int) -> dict[str, Any]:
        noise = torch.rand(()) + random.random()
        return {"inputs": self._features[index] + noise / 10, "labels": self._targets[index]}


class Regression(nn.Module):  # type: ignore[misc]  # the base is untyped
    """The model of ``problem``, together with its loss."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the loss, as Transformers expects it."""
        return {"loss": nn.functional.mse_loss(self.network(inputs), labels)}


def build(worker: Worker) -> tuple[Regression, Augmented]:
    """Return the model and the dataset, and give each rank an RNG state of its own."""
    features, targets, network = problem.build()
    torch.manual_seed(worker.rank)
    random.seed(worker.rank)
    return Regression(network), Augmented(features, targets)


def commit(worker: Worker, step: int, model: nn.Module, more: Sequence[torch.Tensor] = ()) -> bool:
    """Pace a step that has updated the weights, and log it. Returns whether it is the job's last one."""
    began = time.monotonic()
    time.sleep(worker.plan.settings.pace_s)
    worker.log("commit", step, began=began, members=1, weights=worker.weights(model, more))
    return step >= worker.last_step()
