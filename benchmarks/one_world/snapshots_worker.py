"""Runs the jobs of ``snapshots``, each in a forked process with its own snapshot server."""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import sys
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from procguard.adapters.auto import auto_prepare
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.one_world.session import Session
from procguard.snapshots.server.client import SnapshotClient, socket_path
from procguard.snapshots.server.core import SnapshotServer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WARM_UP_STEPS, RANKS_PER_NODE = 4, 8


class SimulatedRanks(RankGroup):
    """Rank 0 of a world whose ranks all send the same values, apart from the ID of their node."""

    def __init__(self, size: int) -> None:
        super().__init__(0, 1)
        with closing(SnapshotClient(socket_path() or "")) as client:
            self.size, self._node = size, client.node

    def gather(self, value: Any) -> list[Any]:
        text = json.dumps(value)
        nodes = (f"{self._node}{rank // RANKS_PER_NODE or ''}" for rank in range(self.size))
        return [json.loads(text.replace(self._node, node)) for node in nodes]


def simulate(ranks: int) -> None:
    package = "procguard.adapters.torch"
    patch(f"{package}.one_world.session.RankGroup", lambda *_: SimulatedRanks(ranks)).start()
    patch(f"{package}.state.job._ddp_group_ranks", lambda *_: tuple(range(ranks))).start()
    patch(f"{package}.internals.default_store", lambda: None).start()
    # Only one rank's memory is in use.
    patch("procguard.snapshots.memory.below_peak_bytes", lambda *_: 0).start()


def new_trainer(*, lora: bool) -> Any:
    model: Any = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    if lora:
        model = get_peft_model(model, LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"))
    rows = [{"input_ids": each, "labels": each} for each in torch.randint(1000, (200, 4)).tolist()]
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=1,
        logging_steps=1,
        use_cpu=True,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
    )
    return Trainer(model, arguments, train_dataset=rows)


def log_entry(step: int) -> dict[str, float]:
    return {name: random.random() for name in ("loss", "grad_norm", "learning_rate", "epoch")} | {
        "step": step
    }


def run(name: str, *, lora: bool, ranks: int, log_entries: int, samples: int) -> None:
    os.environ.update(SnapshotServer().environment)
    if ranks > 1:
        simulate(ranks)
    auto_prepare(checkpoint_dir=name, snapshot_every=1, snapshot_buffers=2)
    trainer, end_step = new_trainer(lora=lora), Session.end_step
    results, copies = defaultdict[str, list[float]](list), list[torch.Tensor]()

    def time_plain_copy() -> None:
        states = trainer.optimizer.state.items()
        changing = [each.detach() for weight, state in states for each in (weight, *state.values())]
        copies[:] = copies or [each.clone() for each in changing]
        began = time.perf_counter()
        for target, source in zip(copies, changing, strict=True):
            target.copy_(source)
        results["copy_ms"].append(1000 * (time.perf_counter() - began))
        results["bytes"].append(sum(each.nbytes for each in changing))

    def timed_end_step(session: Session, step: int, **options: Any) -> None:
        if step == 1:
            trainer.state.log_history += map(log_entry, range(log_entries))
        began, began_cpu = time.perf_counter(), time.process_time()
        end_step(session, step, **options)
        session.wait()
        results["blocked_ms"].append(1000 * (time.perf_counter() - began))
        results["cpu_ms"].append(1000 * (time.process_time() - began_cpu))
        assert session.status().snapshot_step == step
        time_plain_copy()
        if step == WARM_UP_STEPS + samples:
            steady = {key: each[WARM_UP_STEPS:] for key, each in results.items()}
            Path(f"{name}.json").write_text(json.dumps(steady))
            os._exit(0)  # without a final checkpoint, which the simulated ranks could not complete

    with patch.object(Session, "end_step", timed_end_step):
        trainer.train()


if __name__ == "__main__":
    for index, job in enumerate(json.loads(sys.argv[1])):
        process = multiprocessing.get_context("fork").Process(target=run, args=(str(index),), kwargs=job)
        process.start()
        process.join()
        if process.exitcode:
            sys.exit(f"the job {job} has failed")
