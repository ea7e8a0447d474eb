"""Fault-tolerant training with Lightning.

The only change is the ``strategy`` argument of the ``Trainer``. Run two replicas::

    procguard-run --replicas 2 examples/train_with_lightning.py

Kill a replica with ``kill -9``. The other one continues, and the restarted replica loads its
model, optimizer, scheduler, callback state, and data position.
"""

from __future__ import annotations

from typing import Any

import click
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from procguard.adapters.lightning import ProcGuardStrategy
from procguard.errors import ProcGuardError


class Digits(lightning.LightningModule):
    """A classifier of handwritten digits."""

    def __init__(self, steps: int) -> None:
        super().__init__()
        self.steps = steps
        self.model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10))

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        images, labels = batch
        loss = nn.functional.cross_entropy(self.model(images), labels)
        self.log("loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        images, labels = batch
        self.log("accuracy", (self.model(images).argmax(1) == labels).float().mean(), prog_bar=True)

    def configure_optimizers(self) -> Any:
        adamw = torch.optim.AdamW(self.parameters(), 3e-3)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(adamw, self.steps)
        return {"optimizer": adamw, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


@click.command()
@click.option("--steps", default=3000, show_default=True, help="Number of training steps.")
def main(*, steps: int) -> None:
    """Train together with the other replicas."""
    torch.set_num_threads(1)  # the images are tiny, and the replicas share this machine
    pixels, labels = load_digits(return_X_y=True)
    images = TensorDataset(torch.tensor(pixels, dtype=torch.float32) / 16, torch.tensor(labels))
    training, held_back = random_split(images, [0.8, 0.2], torch.Generator().manual_seed(1))
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=steps,
        callbacks=[ModelCheckpoint("checkpoints", every_n_train_steps=500, save_last=True)],
        strategy=ProcGuardStrategy(min_replica_size=1),  # enables fault tolerance
    )
    loader = DataLoader(training, 32, shuffle=True, num_workers=2)
    try:
        trainer.fit(Digits(steps), loader, DataLoader(held_back, 128))
    except ProcGuardError as error:  # for example, the lighthouse is unreachable
        raise click.ClickException(str(error)) from None


if __name__ == "__main__":
    main()
