"""A typical PyTorch training loop, made fault tolerant.

It uses AdamW, a learning rate scheduler, batch normalization, dropout, and ``DataLoader`` workers. Start a
lighthouse and the replicas, each in its own shell::

    procguard-lighthouse --port 29510
    PROCGUARD_LIGHTHOUSE=localhost:29510 REPLICA_GROUP_ID=0 python examples/train_with_dataloader.py
    PROCGUARD_LIGHTHOUSE=localhost:29510 REPLICA_GROUP_ID=1 python examples/train_with_dataloader.py

Kill a replica with ``kill -9`` and restart it. The others continue, and the restarted replica loads their
model, optimizer, and scheduler state. All finish with identical weights. The ProcGuard-specific parts are
numbered.
"""

from __future__ import annotations

import hashlib
import logging
import time
from collections.abc import Iterator
from typing import Any

import click
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from procguard.adapters.torch import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from procguard.errors import ProcGuardError

BATCH = 32
LEARNING_RATE = 3e-3
PRINT_EVERY_STEPS = 100

Batch = tuple[torch.Tensor, torch.Tensor]


class Training:
    """The state that a restarted replica needs. ``Optimizer`` registers the scheduler automatically."""

    def __init__(self, steps: int) -> None:
        self.model = nn.Sequential(
            nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10)
        )
        self.adamw = torch.optim.AdamW(self.model.parameters(), LEARNING_RATE)
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.adamw, T_max=steps)

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "adamw": self.adamw.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.adamw.load_state_dict(state["adamw"])

    def digest(self) -> str:
        """Return a hash of the weights."""
        weights = b"".join(weight.detach().numpy().tobytes() for weight in self.model.parameters())
        return hashlib.sha256(weights).hexdigest()[:16]


def digits(workers: int, start_method: str | None = None) -> DataLoader[Batch]:
    """Load scikit-learn's 1,797 images. Each replica shuffles them independently."""
    pixels, labels = load_digits(return_X_y=True)
    dataset = TensorDataset(torch.tensor(pixels, dtype=torch.float32) / 16, torch.tensor(labels))
    return DataLoader(
        dataset,
        BATCH,
        shuffle=True,
        drop_last=True,
        num_workers=workers,
        persistent_workers=workers > 0,
        multiprocessing_context=start_method,
    )


def batches(loader: DataLoader[Batch]) -> Iterator[Batch]:
    """Yield batches indefinitely."""
    while True:
        yield from loader


def join(training: Training) -> Manager:
    """Join the job as a replica."""
    return Manager(  # 1: provide callbacks that load and return the state
        pg=ProcessGroupGloo(),
        load_state_dict=training.load_state_dict,
        state_dict=training.state_dict,
        min_replica_size=1,
        check_state_every=100,  # detects diverging replicas
    )


def train(
    manager: Any,
    model: nn.Module,
    optimizer: Any,
    loader: DataLoader[Batch],
    steps: int,
    step_time_s: float,
) -> None:
    """Run the training loop with the wrapped model and optimizer."""
    for images, labels in batches(loader):
        optimizer.zero_grad()  # 3: requests a quorum in the background
        loss = nn.functional.cross_entropy(model(images), labels)
        time.sleep(step_time_s)
        loss.backward()  # 4: averages the gradients; aborts if a peer fails
        optimizer.step()  # 5: updates the weights and the scheduler only if the step is committed
        step = manager.current_step()
        if step % PRINT_EVERY_STEPS == 0:
            click.echo(f"step {step}: loss {loss.item():.3f}, {manager.num_participants()} replicas")
        if step >= steps:
            return


@click.command()
@click.option("--steps", default=2000, show_default=True, help="Number of training steps.")
@click.option("--workers", default=2, show_default=True, help="Number of DataLoader workers.")
@click.option("--step-time-ms", default=10, show_default=True, help="Simulated compute time per step.")
def main(*, steps: int, workers: int, step_time_ms: int) -> None:
    """Train a classifier of handwritten digits together with the other replicas."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    torch.set_num_threads(1)  # the images are tiny, and the replicas share this machine
    training = Training(steps)
    try:
        manager = join(training)
        model = DistributedDataParallel(manager, training.model)  # 2: wrap the model and its optimizer
        optimizer = Optimizer(manager, training.adamw, training.schedule)
        train(manager, model, optimizer, digits(workers), steps, step_time_ms / 1000)
        click.echo(f"done at step {manager.current_step()}: weights {training.digest()}")
        manager.shutdown()  # 6: leave the job gracefully
    except ProcGuardError as error:
        raise click.ClickException(str(error)) from None


if __name__ == "__main__":
    main()
