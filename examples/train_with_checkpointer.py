"""A plain DDP training loop that resumes exactly after a failure, with ``Checkpointer``.

It needs only PyTorch, and runs on CPUs. The two ProcGuard-specific parts are numbered. Start it with::

    procguard-run --nproc-per-node 2 --checkpoint-dir run1 examples/train_with_checkpointer.py --epochs 200

Kill a worker with ``kill -9``. All workers restart from a snapshot in memory, and end with the weights of an
uninterrupted run. To let ProcGuard inject the faults and compare the weights, run a rehearsal::

    procguard-run --rehearse --nproc-per-node 2 --checkpoint-dir run1 examples/train_with_checkpointer.py

Then remove the scheduler from ``state``, and rehearse again to see how forgotten state is reported.
"""

from __future__ import annotations

import argparse
import hashlib
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from procguard import Checkpointer


def train(epochs: int) -> nn.Module:
    """Train a classifier that finds the largest of 16 numbers."""
    torch.manual_seed(0)
    features = torch.randn(1280, 16)
    dataset = TensorDataset(features, features.argmax(1))
    sampler: DistributedSampler[int] = DistributedSampler(dataset)
    loader = DataLoader(dataset, batch_size=32, sampler=sampler)
    network = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 16))
    model = nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)

    # 1: name what training changes, and load its newest saved state. None stands for --checkpoint-dir.
    with Checkpointer(None, model, optimizer, state={"scheduler": scheduler}, loader=loader) as checkpointer:
        for epoch in checkpointer.epochs(epochs):  # 2: continue at the saved epoch and batch
            sampler.set_epoch(epoch)
            for inputs, labels in loader:
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(inputs), labels)
                loss.backward()
                optimizer.step()
            scheduler.step()
            if dist.get_rank() == 0:
                print(f"epoch {epoch}: loss {loss.item():.3f}")
    return network


def main() -> None:
    """Train, and print a hash of the final weights."""
    parser = argparse.ArgumentParser(description="Train a small classifier with DDP and Checkpointer.")
    parser.add_argument("--epochs", type=int, default=4)
    options = parser.parse_args()

    dist.init_process_group("gloo")
    print(f"rank {dist.get_rank()} has PID {os.getpid()}")
    network = train(options.epochs)
    if dist.get_rank() == 0:
        weights = nn.utils.parameters_to_vector(network.parameters()).tolist()
        print(f"weights {hashlib.sha256(repr(weights).encode()).hexdigest()[:16]}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
