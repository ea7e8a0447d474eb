"""The command and the environment that run a script under each peer."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.gpu.plan import DLROVER, PROCGUARD, TORCHRUN, Plan
from benchmarks.one_world import trainer_job
from benchmarks.one_world.peers import jobs
from stress.nemesis.hosts import base_environment

SCRIPTS = Path(__file__).with_name("scripts")
LOG_DIRECTORY = "logs"
DLROVER_PACKAGES = Path(sys.prefix, jobs.TOOLS[jobs.DLROVER].packages)
"""Where ``make bench`` installs DLRover."""
_PEER_OPTIONS = (
    "--max-restarts=1",  # a broken script must not restart until its time is up
    "--local-addr=127.0.0.1",  # the host's name may not resolve on a machine without a network
)
_LAUNCHERS = {
    PROCGUARD: ("procguard.agent", "--checkpoint-dir=run", f"--log-dir={LOG_DIRECTORY}"),
    TORCHRUN: (*jobs.TOOLS[trainer_job.TORCHRUN].launcher, *_PEER_OPTIONS),
    DLROVER: (*jobs.TOOLS[jobs.DLROVER].launcher, *_PEER_OPTIONS),
}


class JobFailed(Exception):
    """A job could not start, has exited early, or has reached its deadline."""


class Command(NamedTuple):
    arguments: list[str]
    environment: dict[str, str]


def command(script: str, plan: Plan, cache: Path, dlrover_packages: Path) -> Command:
    """Return what runs ``script`` under ``plan.peer``, or directly if there is none."""
    environment = _environment(plan, cache)
    arguments = [sys.executable]
    if plan.peer:
        arguments += ["-m", *_LAUNCHERS[plan.peer], "--nproc-per-node=1"]
    if plan.peer == PROCGUARD and script == "trainer":
        arguments.append("--auto-prepare")
    if plan.peer == DLROVER:
        if not (dlrover_packages / "dlrover").is_dir():
            raise JobFailed(f"DLRover is not installed in {dlrover_packages}. Pass --dlrover DIRECTORY")
        environment["PYTHONPATH"] += os.pathsep + str(dlrover_packages)
        arguments = [*_isolation(), *arguments]
    return Command([*arguments, str(SCRIPTS / f"{script}.py"), plan.encode()], environment)


def _environment(plan: Plan, cache: Path) -> dict[str, str]:
    environment = base_environment() | trainer_job.VARIABLES
    if plan.workload.device == "cuda":
        del environment["OMP_NUM_THREADS"]
        environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    inherited_path = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return environment | {
        "PYTHONPATH": os.pathsep.join([environment["PYTHONPATH"], *map(os.path.abspath, inherited_path)]),
        "TORCHINDUCTOR_CACHE_DIR": str(cache),
        "HF_HUB_OFFLINE": "1",
        "USE_HUB_KERNELS": "NO",
        "HF_HUB_DISABLE_PROGRESS_BARS": "1",
        "NCCL_SOCKET_IFNAME": "lo",
        "GLOO_SOCKET_IFNAME": "lo",
    }


def _isolation() -> list[str]:
    """Return the prefix that gives DLRover its own ``/dev/shm`` and, with iproute2, its own network.

    Its copy of the state needs more room than containers have there, and would outlive the job. Its launcher
    listens on all addresses.
    """
    set_up = f'mount -t tmpfs -o size={psutil.virtual_memory().total} shm /dev/shm && exec "$@"'
    prefix = ["unshare", "--mount", "sh", "-c", set_up, "sh"]
    if shutil.which("ip"):
        prefix = ["unshare", "--mount", "--net", "sh", "-c", f"ip link set lo up && {set_up}", "sh"]
    try:
        subprocess.run([*prefix, "true"], check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        reason = str(getattr(error, "stderr", error)).strip()
        raise JobFailed(
            f"DLRover runs in its own namespaces, which need root and unshare: {reason}"
        ) from error
    return prefix
