"""Fault-tolerant training with Accelerate and a fixed global batch.

``Accelerator`` and ``set_seed`` come from ProcGuard, and the loop is Accelerate's usual one. Run two
replicas::

    procguard-run --replicas 2 examples/train_with_accelerate.py

For two ranks per replica, add ``--nproc-per-node 2``.

Kill a replica with ``kill -9``. The other one takes over its batches until it has restarted, so the result is
the same as without the failure.
"""

from __future__ import annotations

import click
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from procguard.adapters.accelerate import Accelerator, set_seed  # replaces accelerate


@click.command()
@click.option("--epochs", default=100, show_default=True, help="Number of training epochs.")
def main(*, epochs: int) -> None:
    """Train together with the other replicas."""
    torch.set_num_threads(1)  # the images are tiny, and the replicas share this machine
    accelerator = Accelerator(cpu=True, global_batch_size=128)
    set_seed(0)
    pixels, digits = load_digits(return_X_y=True)
    dataset = TensorDataset(torch.tensor(pixels, dtype=torch.float32) / 16, torch.tensor(digits))
    network = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    model, optimizer, loader, evaluation = accelerator.prepare(
        network,
        torch.optim.AdamW(network.parameters(), 3e-3),
        DataLoader(dataset, 16, shuffle=True),  # the first loader is the training data
        DataLoader(dataset, 256),
    )
    for epoch in loader.epochs(epochs):
        for images, labels in loader:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.cross_entropy(model(images), labels))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
        with torch.no_grad():
            losses = [
                accelerator.gather_for_metrics(nn.functional.cross_entropy(model(x), y, reduction="none"))
                for x, y in evaluation
            ]
        if not accelerator.is_catching_up:
            accelerator.print(f"epoch {epoch}: loss {torch.cat(losses).mean():.5f}")
    accelerator.save_state("checkpoints/final")
    accelerator.end_training()


if __name__ == "__main__":
    main()
