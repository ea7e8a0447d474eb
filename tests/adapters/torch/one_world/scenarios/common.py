"""What the scenarios' scripts share: their data, their network, and the fault that ``FAULT`` names."""

from __future__ import annotations

import gc
import hashlib
import json
import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

from tests.harness.devices import DEVICE

RANKS, BATCH, ACCUMULATION, STEPS_PER_EPOCH, EPOCHS = 3, 2, 2, 14, 3
SAMPLES = RANKS * BATCH * ACCUMULATION * STEPS_PER_EPOCH
EARLIEST_RESUME = STEPS_PER_EPOCH + 2
"""From here on, the second epoch's hook has run, and each loader worker has drawn random numbers."""
RANK = int(os.environ.get("RANK", "0"))


def seed():
    torch.manual_seed(RANK)
    random.seed(RANK)
    np.random.seed(RANK)


def loss_scaler():
    """The scale changes often, and is no power of two, so that it affects the last bit of the weights."""
    return torch.amp.GradScaler(DEVICE, init_scale=3.0, growth_factor=1.1, growth_interval=2)


class Augmented(Dataset):
    def __init__(self, length=SAMPLES):
        self.rows = torch.randn(length, 4, generator=torch.Generator().manual_seed(length))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        noise = torch.rand(()) + random.random() + np.random.rand()
        return {"x": self.rows[index] + noise / 10, "labels": self.rows[index].sin().sum()}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.last, self.first = nn.Linear(33, 1), nn.Linear(4, 33)  # not in the order of their gradients
        self.middle = nn.Sequential(nn.BatchNorm1d(33), nn.Dropout(0.2), nn.Linear(33, 33))

    def forward(self, x, labels):
        output = self.last(self.middle(self.first(x))).squeeze(1)
        return {"loss": (output.float() - labels).square().mean(), "logits": output}

    def begin_epoch(self):
        """An epoch hook whose effect is wrong if it happens twice."""
        self.middle[2].weight.data.mul_(0.9)


class Fault:
    """Fails the last rank once, after a snapshot from the middle of the second epoch.

    The default schedule spaces snapshots by time, so the steps get longer until one is due.
    ``FAULT=kill`` kills the rank. ``FAULT=node`` suspends it, for the test to remove its whole node.
    ``FAULT=warm`` kills it once the standby is ready, and needs ``--log-dir logs``.
    """

    def __init__(self):
        self._kind = os.environ.get("FAULT") if RANK == RANKS - 1 else None
        self._has_failed, self._pause_s = Path("fault.json").exists(), 0.1

    def step_begins(self, completed, read_status):
        if not self._kind:
            return
        if self._has_failed:
            with open("steps-after-the-fault", "a") as file:
                print(completed, file=file)
        elif completed >= EARLIEST_RESUME - 1:
            status = read_status()
            saved = (status.mirror_step if self._kind == "node" else status.snapshot_step) or 0
            if saved < EARLIEST_RESUME:
                time.sleep(self._pause_s)
                self._pause_s *= 2
            elif status.snapshot_step < completed and not is_copying():  # so all ranks have that snapshot
                while self._kind == "warm" and not is_standby_ready(launcher_events(Path())):
                    time.sleep(0.1)
                Path("fault.json").write_text(json.dumps([saved, status.snapshot_step]))
                os.kill(os.getpid(), signal.SIGSTOP if self._kind == "node" else signal.SIGKILL)


def is_copying():
    """The status omits a snapshot whose copy overlaps with this step, although a resume may get it."""
    from procguard.adapters.torch.checkpointing.saving.copying import Copier

    return any(type(found) is Copier and found._in_flight is not None for found in gc.get_objects())


def is_standby_ready(events):
    """The standby imports again when the workers have loaded further packages."""
    return events.rfind("standby ready") > events.rfind("standby importing")


def launcher_events(directory):
    return "".join(path.read_text() for path in directory.glob("logs/*/events.jsonl"))


def write_result(module, **facts):
    content = b"".join(each.detach().cpu().numpy().tobytes() for each in module.state_dict().values())
    result = {"weights": hashlib.sha1(content).hexdigest(), "next random number": torch.rand(()).item()}
    assert all(each.isfinite().all() for each in module.parameters())
    Path(f"result-{RANK}.json").write_text(json.dumps(result | facts))
    torch.distributed.barrier()
    gc.freeze()  # speeds up the exit
