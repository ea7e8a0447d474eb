"""The self-test's model and data, which are identical in every process."""

from __future__ import annotations

import torch
from torch import nn

VOCABULARY = 256
LAYERS = 2
HEADS = 4
STEPS_PER_EPOCH = 64
SIZES = {"cpu": (128, 16, 2), "cuda": (1024, 256, 16)}
"""The width, the sequence length and one worker's batch size."""


class Transformer(nn.Module):  # type: ignore[misc]
    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.head = nn.Linear(width, VOCABULARY)
        self.layers = nn.Sequential(
            *(
                nn.TransformerEncoderLayer(width, HEADS, 4 * width, 0.0, "gelu", batch_first=True)
                for _ in range(LAYERS)
            )
        )

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.layers(self.embedding(tokens)))
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten())


class Workload:
    def __init__(self, device: torch.device, workers: int) -> None:
        width, length, self.batch_size = SIZES[device.type]
        self.global_batch_size = workers * self.batch_size
        torch.manual_seed(0)
        self.tokens = torch.randint(VOCABULARY, (STEPS_PER_EPOCH * self.global_batch_size, length))
        self.device = device
        self.model = Transformer(width).to(device)
        # With the default eps, AdamW turns the rounding errors of a zero gradient into full-size updates.
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, eps=1e-3)
        self._initial = self._project()

    def batch(self, step: int, worker: int) -> torch.Tensor:
        """Return a worker's part of the samples that ``prepare`` uses for this step."""
        return self.tokens.chunk(STEPS_PER_EPOCH)[step % STEPS_PER_EPOCH].split(self.batch_size)[worker]

    def fingerprint(self) -> list[float]:
        """Summarize how training has changed each parameter. Unlike a hash, this tolerates rounding."""
        changes: list[float] = (self._project() - self._initial).nan_to_num().tolist()  # JSON has no NaN
        return changes

    def _project(self) -> torch.Tensor:
        flats = (parameter.detach().flatten().double() for parameter in self.model.parameters())
        return torch.stack(
            [(flat * torch.arange(len(flat), device=self.device).cos()).sum() for flat in flats]
        )
