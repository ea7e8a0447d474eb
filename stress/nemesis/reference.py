"""The same training in one plain PyTorch process, without ProcGuard."""

from __future__ import annotations

from collections.abc import Collection

import torch

from stress.nemesis import problem


class Reference:
    """Computes reference weights on demand. ``corrupted`` lists falsified (step, first sample) pairs."""

    def __init__(self, corrupted: Collection[tuple[int, int]] = ()) -> None:
        torch.set_num_threads(1)
        self._features, self._targets, self._model = problem.build()
        self._optimizer, self._scheduler = problem.optimize(self._model)
        self._corrupted = corrupted
        self._history = [self._flatten()]

    def weights(self, step: int) -> list[float]:
        """Return all parameters after ``step`` steps."""
        while len(self._history) <= step:
            self._train(len(self._history))
            self._history.append(self._flatten())
        return self._history[step]

    def _train(self, step: int) -> None:
        count = problem.GLOBAL_BATCH // problem.BATCH
        self._optimizer.zero_grad()
        for number in range((step - 1) * count, step * count):
            rows = torch.arange(number * problem.BATCH, (number + 1) * problem.BATCH) % problem.SAMPLES
            torch.default_generator.manual_seed(number)  # as documented for seed_micro_batches
            loss = torch.nn.functional.mse_loss(self._model(self._features[rows]), self._targets[rows])
            factor = problem.WRONG_FACTOR if (step, int(rows[0])) in self._corrupted else 1.0
            (loss * factor / count).backward()
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), problem.MAX_NORM)
        self._optimizer.step()
        self._scheduler.step()

    def _flatten(self) -> list[float]:
        return [value for each in self._model.parameters() for value in each.detach().flatten().tolist()]
