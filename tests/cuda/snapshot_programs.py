"""A Trainer with LoRA whose snapshots are counted and compared with its model."""

from __future__ import annotations

import os
import threading
from contextlib import closing
from unittest.mock import patch

import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

from procguard.adapters.auto import auto_prepare
from procguard.adapters.torch.checkpointing.buffers import Copy
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.slots import snapshots_in
from tests.cuda.emulator import variable
from tests.harness.waiting import DEADLINE_S

WIDTH, RANK = 512, 4


class Adapted(nn.Module):
    def __init__(self, trains_base):
        super().__init__()
        self.base = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))
        self.base.requires_grad_(trains_base)
        self.down, self.up = nn.Linear(WIDTH, RANK, bias=False), nn.Linear(RANK, WIDTH, bias=False)

    def forward(self, x):
        return {"loss": (self.base(x) + self.up(self.down(x))).square().mean()}


class Meter(TrainerCallback):
    """Counts from the end of each step to the next update, by which the step's snapshot is complete."""

    def __init__(self, report, merges_at):
        self._report, self._merges_at = report, merges_at
        self.step, self.next_step_began = 0, threading.Event()

    def on_step_begin(self, *_, **__):
        self.next_step_began.set()

    def on_step_end(self, args, state, control, model, **_):
        self.step = state.global_step
        if self.step < args.max_steps:
            self.next_step_began.clear()
        if state.global_step == self._merges_at:
            model.base[0].weight.data += model.up.weight.data @ model.down.weight.data
        variable("pinned_bytes").value = variable("downloaded_bytes").value = 0

    def on_pre_optimizer_step(self, args, state, control, **_):
        if state.global_step:
            self._report(state.global_step)


def is_saved(model, snapshot):
    saved = {each.key: b"".join(snapshot.by_rank[0].read(each)) for each in snapshot.parts[0].chunks}
    return all(
        saved[f"model.{key}"] == each.cpu().numpy().tobytes() for key, each in model.state_dict().items()
    )


def lora(steps=9, merges_at=None, trains_base=False):
    """Return the counters after each snapshot, and the steps whose snapshots hold the model's exact bytes."""
    model, result = Adapted(trains_base), {"copied": [], "pinned": [], "exact": [], "overlapped": []}

    def report(step):
        result["copied"].append(variable("downloaded_bytes").value)
        result["pinned"].append(variable("pinned_bytes").value)
        newest = snapshots_in(*server._store._slots.values())[0]
        if newest.step == step and is_saved(model, newest):
            result["exact"].append(step)

    def run_late(copy, run=Copy.run):
        is_background = threading.current_thread() is not threading.main_thread()
        if is_background and copy._sources and meter.next_step_began.wait(DEADLINE_S):
            result["overlapped"].append(meter.step)
        run(copy)

    meter = Meter(report, merges_at)
    for name in ("PROCGUARD_LIGHTHOUSE", "PROCGUARD_JOB_ID", "REPLICA_GROUP_ID"):
        del os.environ[name]
    with closing(SnapshotServer()) as server, patch.object(Copy, "run", run_late):
        os.environ.update(server.environment)
        auto_prepare(checkpoint_dir="checkpoints", snapshot_every=1, snapshot_buffers=2)
        arguments = TrainingArguments(
            "out", max_steps=steps, report_to=[], save_strategy="no", disable_tqdm=True, optim="adamw_torch"
        )
        rows = [{"x": each} for each in torch.rand(200, WIDTH)]
        Trainer(model, arguments, train_dataset=rows, callbacks=[meter]).train()
    trained = sum(each.nbytes for each in model.parameters() if each.requires_grad)
    return result | {"changing": 3 * trained, "frozen": sum(each.nbytes for each in model.base.parameters())}
