"""An ordinary Transformers script that trains until it is stopped: ``trainer_worker SAVE_STEPS``.

With a positive SAVE_STEPS, it saves and resumes the Trainer's own checkpoints. ``trainer_job`` controls it.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

VOCABULARY, TOKENS, BATCH = 4096, 128, 4
RANK = int(os.environ.get("RANK", "0")) + int(os.environ.get("REPLICA_GROUP_ID", "0"))
"""The rank within the whole job. A replica has only one."""
VICTIM = 1


class Control(TrainerCallback):  # type: ignore[misc]
    """Records when each step begins, and carries out the benchmark's orders for it."""

    def __init__(self) -> None:
        self._paused_s = 0.0

    def on_step_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        step = state.global_step
        with open("journal.jsonl", "a", encoding="utf-8") as file:
            print(json.dumps([step, RANK, time.monotonic()]), file=file)
        paused_at = time.perf_counter()
        while os.path.exists(f"pause-{step}"):
            # A pause must not count as training time, of which snapshots may take a share.
            time.monotonic = lambda: time.clock_gettime(time.CLOCK_MONOTONIC) - self._paused_s
            time.sleep(0.002)
        self._paused_s += time.perf_counter() - paused_at
        if RANK == VICTIM and (order := Path(f"fault-{step}")).exists():
            fail(order.rename(f"injected-{step}"))


def fail(order: Path) -> None:
    fault = order.read_text(encoding="utf-8")
    if fault == "exception":
        raise RuntimeError("injected fault")
    if fault == "hang":
        # One blocking call, because the launcher does not restart a loop that still looks busy.
        with order.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
    else:
        os.kill(os.getpid(), {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}[fault])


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
