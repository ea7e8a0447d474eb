"""Trains on a stream of Parquet files, and stops as a preempted job does, after ``argv[1]`` samples."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import datasets
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

FILES, ROWS_PER_FILE, ROWS_PER_GROUP, BATCH_SIZE = 4, 30_000, 1000, 50


class Model(torch.nn.Linear):  # type: ignore[misc]
    def forward(self, x: torch.Tensor) -> Any:
        if int(x[0]) != trainer.state.global_step * BATCH_SIZE:
            raise ValueError(f"step {trainer.state.global_step} got sample {int(x[0])}")
        return {"loss": super().forward(x).sin().mean()}


class Timer(TrainerCallback):  # type: ignore[misc]
    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if (state.global_step + 1) * BATCH_SIZE >= int(sys.argv[1]):
            os.kill(os.getpid(), signal.SIGTERM)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        if began_at:
            Path("first-step-ms").write_text(str(1000 * (time.monotonic() - began_at.pop())))


def stream() -> Any:
    paths = [f"rows-{number}.parquet" for number in range(FILES)]
    for number, path in enumerate(paths):
        if not os.path.exists(path):
            texts = list(map(str, range(number * ROWS_PER_FILE, (number + 1) * ROWS_PER_FILE)))
            datasets.Dataset.from_dict({"text": texts}).to_parquet(path, batch_size=ROWS_PER_GROUP)
    rows = datasets.IterableDataset.from_parquet(paths)
    return rows.map(lambda row: {"x": [float(row["text"])]}, remove_columns="text")


if __name__ == "__main__":
    arguments = TrainingArguments(
        "out",
        max_steps=FILES * ROWS_PER_FILE // BATCH_SIZE,
        per_device_train_batch_size=BATCH_SIZE,
        use_cpu=True,
        report_to=[],
        save_strategy="no",
    )
    trainer = Trainer(Model(1, 1), arguments, train_dataset=stream(), callbacks=[Timer()])
    began_at = [time.monotonic()]
    trainer.train()
