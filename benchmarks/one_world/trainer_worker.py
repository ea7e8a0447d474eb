"""An ordinary Transformers script that trains until it is stopped: ``trainer_worker SAVE_STEPS``.

With a positive SAVE_STEPS, it saves and resumes the Trainer's own checkpoints. ``trainer_job`` controls it.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from benchmarks.one_world.orders import begin_step

VOCABULARY, TOKENS, BATCH = 4096, 128, 4


class Control(TrainerCallback):  # type: ignore[misc]
    def on_step_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        begin_step(state.global_step)


def main() -> None:
    torch.manual_seed(0)
    save_steps = int(sys.argv[1])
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
        max_steps=10**6,
        per_device_train_batch_size=BATCH,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        save_strategy="steps" if save_steps else "no",
        save_steps=save_steps,
        save_total_limit=2,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=rows, callbacks=[Control()])
    trainer.train(resume_from_checkpoint=any(Path("output").glob("checkpoint-*")) or None)


if __name__ == "__main__":
    main()
