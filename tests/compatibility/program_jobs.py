"""The stored jobs of the scripts in ``programs/``, as their recorder and their tests see them.

``releases/RELEASE/programs/NAME.tar.xz`` has a job's checkpoint directory ``run``, its trackers' files, and
torchrun's results in ``expected.json``. A preempted job also has the release's own ``report.json``.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")
RANKS = 3
KILL_STEP, CHECKPOINT_STEP, STOP_STEP, CRASH_STEP = 3, 6, 8, 10
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "true",
    "MLFLOW_ALLOW_FILE_STORE": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_TRACKING_URI": "file:mlruns",
    "WANDB_MODE": "offline",
    "WANDB_CONSOLE": "off",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    **dict.fromkeys(("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"), "wandb-home"),
}


@dataclass(frozen=True)
class StoredJob:
    """By default, the job was preempted in ``STOP_STEP``.

    Attributes:
        framework: the package whose trainer ``--auto-prepare`` observes.
        libraries: the directories in which ``make test-all`` installs the job's other packages.
        had_kill: whether rank 1 was killed in ``KILL_STEP``, before the preemption.
        has_crashed: whether the files are instead those that a loss of the node in ``CRASH_STEP`` leaves.
        is_rewound: whether the release has rewound the preempted job to ``CHECKPOINT_STEP``.
        export: a directory of the job, and the format in which the release has exported it to ``exported``.
    """

    script: str
    framework: str | None = None
    libraries: tuple[str, ...] = ()
    had_kill: bool = False
    has_crashed: bool = False
    is_rewound: bool = False
    export: tuple[str, str] | None = None
    arguments: tuple[str, ...] = ()

    @property
    def saved_step(self):
        return CHECKPOINT_STEP if self.has_crashed or self.is_rewound else STOP_STEP

    def command(self):
        """Return the documented command, for a working directory with a copy of the script."""
        options = [f"--nproc-per-node={RANKS}", "--checkpoint-dir=run"]
        if self.framework:
            options.append("--auto-prepare")
        if self.saved_step == CHECKPOINT_STEP:
            options.append(f"--checkpoint-every={CHECKPOINT_STEP}")
        return [sys.executable, "-m", "procguard.agent", *options, self.script, *self.arguments]

    def launch_variables(self, source):
        return variables(source, self.libraries) | ({} if self.framework else {"CHECKPOINTS": "run"})


JOBS = {
    "epoch_loop": StoredJob("epoch_loop.py"),
    "account": StoredJob("epoch_loop.py", had_kill=True),
    "fingerprints": StoredJob("epoch_loop.py", has_crashed=True),
    "stream": StoredJob("stream.py"),
    "qlora": StoredJob("qlora.py", libraries=("quantization",)),
    "two_transformers": StoredJob("two_transformers.py", "transformers"),
    "two_lightning": StoredJob("two_lightning.py", "lightning", export=("run/training-2", "lightning")),
    "trackers": StoredJob("trackers.py", "lightning", ("trackers",), has_crashed=True),
}
LATER_JOBS = {
    "rewound": StoredJob("epoch_loop.py", is_rewound=True),
    "language_model": StoredJob("language_model.py", "transformers", export=("run", "transformers")),
    "adapter": StoredJob("language_model.py", "transformers", export=("run", "peft"), arguments=("adapter",)),
}
"""These jobs, and all exports, are stored from release caf52109 on."""
ALL_JOBS = JOBS | LATER_JOBS


def variables(source, libraries):
    """Return the environment of a program that runs with the ProcGuard in the directory ``source``."""
    path = source, PROGRAMS, PROGRAMS.parent, *(Path(sys.prefix, name) for name in libraries)
    return OFFLINE | {"PYTHONPATH": os.pathsep.join(map(str, path)), "OMP_NUM_THREADS": "1"}
