"""Fine-tunes a small pretrained language model on Python docstrings, with TRL and LoRA.

The script does not import ProcGuard. It needs ``pip install trl peft``, and downloads the model::

    procguard-run --replicas 2 --checkpoint-dir run1 --auto-prepare examples/finetune_with_trl.py

Kill a replica with ``kill -9``, and the other one continues with the same global batch. Stop the job and run
the command again, and it resumes.
"""

from __future__ import annotations

import argparse
import inspect
import os

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer


def docstrings() -> Dataset:
    """Return a question and an answer for each documented function of the ``os`` module."""
    functions = inspect.getmembers(os, inspect.isroutine)
    rows = [
        {"prompt": f"What does os.{name} do?\n", "completion": function.__doc__.splitlines()[0]}
        for name, function in functions
        if function.__doc__
    ]
    return Dataset.from_list(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a language model with LoRA.")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="A Hub name or a directory.")
    parser.add_argument("--steps", type=int, default=100, help="Number of training steps.")
    parser.add_argument("--output-dir", default="adapter", help="Where to save the LoRA weights.")
    options = parser.parse_args()
    arguments = SFTConfig(
        options.output_dir,
        max_steps=options.steps,
        per_device_train_batch_size=4,
        learning_rate=1e-3,
        max_length=64,
        use_cpu=not torch.cuda.is_available(),
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
        report_to=[],
    )
    lora = LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
    trainer = SFTTrainer(options.model, arguments, train_dataset=docstrings(), peft_config=lora)
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
