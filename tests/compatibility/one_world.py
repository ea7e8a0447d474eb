"""What the recorder of the stored jobs without replicas shares with their tests."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

SCRIPT = Path(__file__).with_name("one_world_job.py")
ARCHIVE = "one_world.tar.xz"
"""For each kind, it has the directory ``KIND/run``, and torchrun's results in ``KIND/expected.json``."""
OBSERVED, DEEPSPEED = ("transformers", "lightning"), ("zero2", "zero3")
RANKS = dict.fromkeys((*OBSERVED, "ddp", "fsdp1", *DEEPSPEED), 3) | {"large": 2}
STORED_STEP, LAST_STEP = 8, 15
"""The jobs were stopped after the third of five steps in their second epoch."""
ENGINES = Path(sys.prefix, "engines")
"""Where ``make test-all`` installs DeepSpeed."""


def variables(source):
    """Return the environment of a job that runs with the ProcGuard in the directory ``source``."""
    path = os.pathsep.join(map(str, (source, ENGINES)))
    return {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}


def launch_command(kind):
    """Return the documented command for a job in the directory ``run``."""
    launcher = (
        sys.executable,
        "-m",
        "procguard.agent",
        f"--nproc-per-node={RANKS[kind]}",
        "--checkpoint-dir=run",
    )
    mode = ["--auto-prepare"] if kind in OBSERVED else []
    return [*launcher, *mode, str(SCRIPT), kind]


def launch_variables(kind, source):
    """Return the environment for ``launch_command``."""
    return variables(source) | ({} if kind in OBSERVED else {"CHECKPOINTS": "run"})


def results_in(directory, kind):
    return [json.loads((directory / f"result-{rank}.json").read_text()) for rank in range(RANKS[kind])]
