"""Derives each run's command and environment from the user's, to keep the run away from a real job.

A rehearsal runs the script with and without faults, each time in a directory of its own. The options and
environment variables that lead to the real job's nodes, checkpoints or experiment trackers are dropped or
replaced. For paths that the script chooses itself, see ``probe.fence``.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from procguard.agent.command_line import accelerate_config
from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.option_table import MONITORING, NODES, OPTIONS
from procguard.agent.command_line.options import CommandLine
from procguard.demo.processes import RUN_TAG_ENV_VAR
from procguard.env import CHECKPOINT_DIR, REHEARSAL, TrainerSettings
from procguard.errors import UsageError
from procguard.rehearsal.directory import RunDirectory
from procguard.rehearsal.probe.fence import is_inside

OUT = "{out}"
"""The user writes this in the script's arguments, and each run replaces it with its own output directory."""
STARTUP_DIRECTORY = Path(__file__).with_name("probe") / "startup"
"""Its ``sitecustomize`` module loads the code that records a worker's updates and injects the faults."""
_REPLACED_OPTIONS = frozenset(
    ["rehearse", "checkpoint-dir", "log-dir", "max-restarts", "stalled-restarts", "on-agent-death"]
)
_NODE_CHECKS = ("builtin-checks", "node-check", "node-check-timeout")
_CLEARED_PREFIXES = (
    "PET_",
    "PROCGUARD_LIGHTHOUSE",
    "PROCGUARD_JOB_",
    "TORCHFT_LIGHTHOUSE",
    "MLFLOW_RUN_ID",
    "MLFLOW_EXPERIMENT_ID",
)
OFFLINE_TRACKERS = {
    "WANDB_MODE": "disabled",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "offline",
    "CLEARML_OFFLINE_MODE": "1",
    "SWANLAB_MODE": "disabled",
    "MLFLOW_ALLOW_FILE_STORE": "true",
}


def real_directory(line: CommandLine, environment: Mapping[str, str]) -> str:
    """Return the checkpoint directory of the user's real job, or an empty string."""
    name = str(line.options["checkpoint_dir"] or CHECKPOINT_DIR.read(environment) or "")
    return os.path.realpath(name) if name and "://" not in name and OUT not in name else name


def validate(line: CommandLine, environment: Mapping[str, str]) -> None:
    """Raise ``UsageError`` if the command cannot be rehearsed."""
    line, _ = accelerate_config.apply(line, environment)
    options = line.options
    if options["replicas"] or (TrainerSettings.read(environment).num_replica_groups or 1) > 1:
        raise UsageError(
            "--rehearse does not support replicas. Remove --replicas, or use procguard selftest."
        )
    if (nodes := max(options["nnodes"])) > 1 and not options["standalone"]:
        raise UsageError(f"--rehearse runs on one node, but the job has {nodes}. Use --nnodes 1.")
    build_plan(line, environment)
    real = real_directory(line, environment)
    if not (real or any(OUT in argument for argument in line.arguments)):
        raise UsageError(
            f"--rehearse must not touch a real job's checkpoints. Pass {OUT} as the script's output "
            "directory, or add --checkpoint-dir if only ProcGuard saves them."
        )
    for argument in line.arguments:
        value = re.sub(r"^[^=/]*=", "", argument)
        # If the working directory is inside the real one, every word would look like a path in it.
        if real and value and OUT not in value and is_inside(value, real) and not is_inside(".", real):
            raise UsageError(
                f"the script's argument {argument!r} is in the real job's --checkpoint-dir, which --rehearse "
                f"must not touch. Pass {OUT} for an output, or a copy for an input."
            )


def launcher_arguments(line: CommandLine, directory: RunDirectory, faults: int) -> list[str]:
    """Return the arguments of ``procguard-run`` for a run with that many faults."""
    words = [
        "--standalone",
        "--local-addr=127.0.0.1",
        f"--log-dir={directory.path / 'launcher'}",
        f"--max-restarts={faults}",
    ]
    dropped = set(_REPLACED_OPTIONS)
    if faults:
        words.append(f"--checkpoint-dir={directory.checkpoints}")
    else:
        # A run without faults is the reference, and must show how the script trains without these features.
        dropped |= {"auto-prepare", "warm-restart", "preload"}
    for option in OPTIONS:
        is_of_real_job = option.group in (NODES, MONITORING) and option.name not in _NODE_CHECKS
        if option.dest not in line.given or option.name in dropped or is_of_real_job:
            continue
        if option.parse is not None:
            words.append(f"--{option.name}={line.raw_values[option.dest].value}")
        elif line.options[option.dest]:
            words.append(f"--{option.name}")
    arguments = [argument.replace(OUT, str(directory.out)) for argument in line.arguments]
    return [*words, "--", line.script, *arguments]


def launcher_environment(inherited: Mapping[str, str], directory: RunDirectory) -> dict[str, str]:
    environment = {name: value for name, value in inherited.items() if not name.startswith(_CLEARED_PREFIXES)}
    environment.pop(CHECKPOINT_DIR.name, None)
    return {
        **environment,
        **OFFLINE_TRACKERS,
        "MLFLOW_TRACKING_URI": (directory.path / "mlflow").as_uri(),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(STARTUP_DIRECTORY), inherited.get("PYTHONPATH")])),
        REHEARSAL.name: str(directory.path),
        RUN_TAG_ENV_VAR: str(directory.path),
    }
