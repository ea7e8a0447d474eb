"""Runs the jobs of ``resume``, in forked processes. Arguments: the file for the samples, and the rounds."""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from datasets import Dataset, load_from_disk
from huggingface_hub import snapshot_download
from transformers import LlamaForCausalLM, Trainer, TrainingArguments

from procguard.adapters.auto import auto_prepare
from procguard.adapters.torch.one_world.session import Session
from procguard.snapshots.server.core import SnapshotServer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROWS = 1_000_000
STEPS = 2


class Stopwatch:
    def __init__(self, name: str) -> None:
        self._name = name
        self._began = time.perf_counter()
        self._began_cpu = time.process_time()

    def stop(self) -> None:
        sample = {
            "name": self._name,
            "wall_ms": 1000 * (time.perf_counter() - self._began),
            "cpu_ms": 1000 * (time.process_time() - self._began_cpu),
        }
        with open(sys.argv[1], "a") as file:
            file.write(f"{json.dumps(sample)}\n")


def new_trainer(job: str, **options: Any) -> Any:
    """Create the script's Trainer, and measure the time until its model gets the first batch."""
    watch = Stopwatch(f"{job}: first batch")

    def on_first_batch(*_: Any) -> None:
        watch.stop()
        hook.remove()

    model = LlamaForCausalLM.from_pretrained("model", dtype=torch.float32)
    hook = model.register_forward_pre_hook(on_first_batch)
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=1,
        use_cpu=True,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        **options,
    )
    return Trainer(model, arguments, train_dataset=load_from_disk("rows"))


def run_plain() -> None:
    trainer = new_trainer("plain script", max_steps=1)
    trainer.train()
    states = trainer.optimizer.state.items()
    tensors = [tensor.detach() for weight, state in states for tensor in (weight, *state.values())]
    watch = Stopwatch("plain copy into new memory")
    copies = [tensor.clone() for tensor in tensors]
    watch.stop()
    watch = Stopwatch("plain copy")
    for target, source in zip(copies, tensors, strict=True):
        target.copy_(source)
    watch.stop()


def run_protected(job: str, directory: str, resumed_step: int) -> None:
    end_step = Session.end_step

    def timed_end_step(session: Session, step: int, **options: Any) -> None:
        assert step > resumed_step, "the job has not resumed"
        watch = Stopwatch(f"{job}: snapshot {step - resumed_step}")
        end_step(session, step, **options)
        session.wait()
        watch.stop()
        assert session.status().snapshot_step == step
        if step == resumed_step + STEPS:
            os._exit(0)  # like a crash, this leaves the state only in memory

    auto_prepare(checkpoint_dir=directory, snapshot_every=1)
    with patch.object(Session, "end_step", timed_end_step):
        new_trainer(job).train()


def run_round(directory: str) -> None:
    forked(run_plain)
    os.environ.update(SnapshotServer().environment)
    forked(run_protected, "new job", directory, 0)
    forked(run_protected, "resumed job", directory, STEPS)
    os._exit(0)  # without the checkpoint that the server would write


def prepare_files() -> None:
    os.symlink(snapshot_download(MODEL, allow_patterns=["config.json", "model.safetensors"]), "model")
    tokens = np.random.default_rng(0).integers(1000, size=(ROWS, 4))
    Dataset.from_dict({"input_ids": tokens, "labels": tokens}).save_to_disk("rows")


def forked(function: Callable[..., None], *arguments: Any) -> None:
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    process.join()
    if process.exitcode:
        sys.exit(f"{function.__name__}{arguments} has failed")


if __name__ == "__main__":
    forked(prepare_files)
    for number in range(int(sys.argv[2])):
        forked(run_round, f"checkpoints-{number}")
