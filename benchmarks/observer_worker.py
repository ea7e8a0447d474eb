"""An ordinary Transformers script that writes its step times to ``times.json``: ``observer_worker STEPS``."""

from __future__ import annotations

import json
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

VOCABULARY, TOKENS, BATCH = 4096, 128, 4


class Clock(TrainerCallback):  # type: ignore[misc]
    """Measures from one step's beginning to the next, which includes loading and snapshots."""

    def __init__(self) -> None:
        self.beginnings: list[float] = []

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.beginnings.append(time.perf_counter())


def main() -> None:
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=256,
        intermediate_size=768,
        num_hidden_layers=4,
        num_attention_heads=4,
    )
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (4096, TOKENS))]
    arguments = TrainingArguments(
        "output",
        max_steps=int(sys.argv[1]) + 1,
        per_device_train_batch_size=BATCH,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    clock = Clock()
    trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=rows, callbacks=[clock])
    trainer.train()
    if trainer.is_world_process_zero():
        times_ms = [1000 * (end - start) for start, end in pairwise(clock.beginnings)]
        Path("times.json").write_text(json.dumps(times_ms), encoding="utf-8")


if __name__ == "__main__":
    main()
