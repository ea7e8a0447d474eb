"""Fault-tolerant training of a small GPT on Python source code, with Transformers.

``ProcGuardTrainer`` replaces ``Trainer`` and takes two more arguments. Nothing is downloaded. Run two
replicas::

    procguard-run --replicas 2 examples/train_with_transformers.py

Kill a replica with ``kill -9``. The other one continues, and the restarted replica loads its
model, optimizer, scheduler, callback state, and data position.
"""

from __future__ import annotations

import argparse
import inspect
from typing import Any

import click
import torch
from torch.utils.data import Dataset
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

from procguard.adapters.transformers import ProcGuardTrainer
from procguard.errors import ProcGuardError

LENGTH = 64


class SourceText(Dataset[Any]):
    """Fixed-length byte sequences from a standard library module."""

    def __init__(self) -> None:
        self.text = torch.tensor([*inspect.getsource(argparse).encode()])

    def __len__(self) -> int:
        return len(self.text) // LENGTH

    def __getitem__(self, index: int) -> dict[str, Any]:
        piece = self.text[index * LENGTH : (index + 1) * LENGTH]
        return {"input_ids": piece, "labels": piece}


@click.command()
@click.option("--epochs", default=20, show_default=True, help="Number of training epochs.")
def main(*, epochs: int) -> None:
    """Train together with the other replicas."""
    torch.set_num_threads(1)  # the model is tiny, and the replicas share this machine
    size = {"vocab_size": 256, "n_positions": LENGTH, "n_embd": 64, "n_layer": 2, "n_head": 2}
    arguments = TrainingArguments(
        "checkpoints",
        num_train_epochs=epochs,
        per_device_train_batch_size=8,
        learning_rate=3e-3,
        dataloader_num_workers=2,
        dataloader_pin_memory=False,
        use_cpu=True,
        logging_steps=50,
        save_steps=500,
        report_to=[],
    )
    trainer = ProcGuardTrainer(  # replaces Trainer
        GPT2LMHeadModel(GPT2Config(**size, bos_token_id=0, eos_token_id=0)),
        arguments,
        train_dataset=SourceText(),
        min_replica_size=1,  # replicas required to commit a step
        replicas=2,  # expected replica count, which determines the steps per epoch
    )
    try:
        trainer.train()
    except ProcGuardError as error:  # for example, the lighthouse is unreachable
        raise click.ClickException(str(error)) from None


if __name__ == "__main__":
    main()
