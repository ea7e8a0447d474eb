"""Runs the DDP loop or the Trainer script under each tool.

NVRx and DLRover listen on all addresses, and DLRover's copy in shared memory outlives its job. So each job
has its own network namespace and its own ``/dev/shm``.
"""

from __future__ import annotations

import ast
import difflib
import os
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

import click
import psutil

from benchmarks import network_link
from benchmarks.one_world.faults import SAVE_STEPS
from benchmarks.one_world.trainer_job import ONE_WORLD, RANKS, TORCHRUN, WORKER, TrainerJob, training
from stress.nemesis.hosts import base_environment

NO_SAVES, NVRX, IN_PROCESS, DLROVER = "torchrun without saves", "NVRx", "NVRx in-process", "DLRover"
SCRIPTS = Path(__file__).with_name("scripts")
_SET_UP = 'ip link set lo up && mount -t tmpfs shm /dev/shm && exec "$@"'
_ISOLATED = "unshare", "--net", "--mount", "sh", "-c", _SET_UP, "sh"
_RESTARTING = "--standalone", "--max-restarts=100"
_TORCHRUN = "torch.distributed.run", *_RESTARTING
_NVRX = "nvidia_resiliency_ext.fault_tolerance.launcher", *_RESTARTING, "--ignore-missing-fault-tol-cfg"
_DLROVER = "benchmarks.one_world.peers.dlrover_run", *_RESTARTING, "--nnodes=1", "--monitor-interval=0.1"


class Tool(NamedTuple):
    launcher: tuple[str, ...]
    script: str
    packages: str = ""
    """The directory in this environment that has the tool and its dependencies, except for PyTorch."""


TOOLS = {
    NO_SAVES: Tool(_TORCHRUN, "plain.py"),
    TORCHRUN: Tool(_TORCHRUN, "with_torch_save.py"),
    NVRX: Tool(_NVRX, "with_torch_save.py", "nvrx"),
    IN_PROCESS: Tool(_TORCHRUN, "with_nvrx_in_process.py", "nvrx"),
    DLROVER: Tool(_DLROVER, "with_dlrover.py", "dlrover"),
    ONE_WORLD: Tool(("procguard.agent", "--checkpoint-dir=run1", "--log-dir=logs-1"), "with_procguard.py"),
}


class PeerJob(TrainerJob):
    """``script`` is what follows the launcher's options."""

    def __init__(self, directory: Path, mode: str, script: list[str]) -> None:
        super().__init__(directory, mode, save_steps=0)
        self._script = script

    def command_on_one_node(self) -> list[str]:
        tool = TOOLS[self.mode]
        path = [base_environment()["PYTHONPATH"]]
        if tool.packages:
            path.append(os.path.join(sys.prefix, tool.packages))
        launcher = sys.executable, "-m", *tool.launcher, f"--nproc-per-node={RANKS}"
        return [*_ISOLATED, "env", f"PYTHONPATH={os.pathsep.join(path)}", *launcher, *self._script]


def running(mode: str, workload: str) -> AbstractContextManager[TrainerJob]:
    """Start the ``loop`` or the ``trainer``, and wait for its first steps."""
    if workload == "loop":
        script = [str(SCRIPTS / TOOLS[mode].script)]
    elif mode == ONE_WORLD:
        script = ["--auto-prepare", str(WORKER), "0"]
    else:
        script = [str(WORKER), str(SAVE_STEPS)]
    return training(mode, kind=lambda directory, *_: PeerJob(directory, mode, script))


def require_peers() -> None:
    if not network_link.is_available():
        raise click.UsageError("the peers run in network namespaces. Run this as root, with iproute2.")
    for tool in TOOLS.values():
        if not (packages := Path(sys.prefix, tool.packages)).exists():
            raise click.UsageError(
                f"{packages} does not exist. Run this with `make bench`, which creates it."
            )


def memory_mib(job: TrainerJob) -> float:
    """Return the memory of all the job's processes, in which a shared page counts once."""
    launcher = psutil.Process(job.launchers[0].pid)
    processes = launcher, *launcher.children(recursive=True)
    return float(sum(process.memory_full_info().pss for process in processes)) / 2**20


def changed_lines(mode: str) -> int:
    """Return how many statements a tool's script adds to the plain one, or replaces."""

    def statements(script: str) -> list[str]:
        module = ast.parse((SCRIPTS / script).read_text("utf-8"))
        del module.body[0]  # the docstring
        return [line.strip() for line in ast.unparse(module).splitlines() if line]

    differences = difflib.ndiff(statements(TOOLS[NO_SAVES].script), statements(TOOLS[mode].script))
    return sum(line.startswith("+") for line in differences)
