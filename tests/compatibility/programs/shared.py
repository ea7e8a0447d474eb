"""The data, the faults and the results of the programs in this directory.

Stored jobs depend on these files, so add a program instead of changing one. Without ``CHECKPOINTS`` or
``--auto-prepare``, a program runs without ProcGuard.
"""

from __future__ import annotations

import json
import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import one_world_job
import torch
import torch.distributed as dist
from one_world_job import BATCH, RANK, RANKS, STEPS_PER_EPOCH
from torch.utils.data import Dataset

torch.multiprocessing.set_start_method("fork", force=True)  # any other method would run the program again

QUIET_LIGHTNING = {
    "accelerator": "cpu",
    "devices": RANKS,
    "strategy": "ddp",
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}


def begin_step(step):
    """Log the step, and inject the fault that ``STOP_STEP``, ``KILL_STEP`` or ``PAUSE_STEP`` sets for it."""
    one_world_job.begin_step(step)
    if str(step) == os.environ.get("KILL_STEP") and RANK == 1 and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if str(step) == os.environ.get("PAUSE_STEP"):
        Path(f"paused-{RANK}").touch()
        while not Path("continue").exists():
            time.sleep(0.1)


def augmented(row):
    """Return a sample with the same bits on every CPU, because a resume compares checksums of the data."""
    noise = torch.rand(()) + random.random() + np.random.rand()
    return {"x": row + noise / 4, "labels": row[0] * row[1]}


class Samples(Dataset):
    def __init__(self):
        self.rows = torch.rand(RANKS * STEPS_PER_EPOCH * BATCH, 4)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return augmented(self.rows[index])


def weights_of(model):
    return [value for each in model.state_dict().values() for value in each.flatten().tolist()]


def write_result(**numbers):
    numbers["random numbers"] = [torch.rand(()).item(), random.random(), np.random.rand()]
    Path(f"result-{RANK}.json").write_text(json.dumps(numbers))
    dist.barrier()
