"""``--from-slurm``: derives options and environment variables from the environment of an ``srun`` task.

In this module, a *step* is a Slurm job step: one ``srun`` command. Each of its tasks runs one
``procguard-run`` agent, normally one per node.

It also watches for the loss of slurmstepd or of the batch script's node, after which Slurm would leave the
job running.
"""

from __future__ import annotations

import logging
import os
import re
import select
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from procguard.agent.command_line.values import RawValue
from procguard.errors import UsageError
from procguard.system.kernel_calls import pidfd_open

_log = logging.getLogger(__name__)

RunCommand = Callable[[Sequence[str]], str]
"""Runs a Slurm command and returns its output. Raises ``OSError`` or ``SubprocessError``."""

STOP_AT = "PROCGUARD_STOP_AT"
PREEMPTION_SIGNAL = "USR1"
"""Slurm sends this signal to every process of the step if the job sets ``--signal=USR1@120``."""
COMMAND_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 120.0
BATCH_COLUMNS = "BatchFlag:9,BatchHost:999,NodeList:99999"
"""Each column has a generous width, because ``squeue`` truncates longer values."""
FORWARDED_PREEMPTION = RawValue("--from-slurm", PREEMPTION_SIGNAL)
FIRST_PORT = 15_000
PORTS_PER_JOB = 20
NUM_PORT_RANGES = 700
"""The Slurm job ID selects a port range, so that several jobs can share a machine.

All ranges are below the ephemeral ports.
"""
_DURATION_PATTERN = re.compile(r"(?:(?:(\d+)-)?(\d+):)?(\d+):(\d+)")


def run_command(command: Sequence[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=True)
    return done.stdout


def defaults(
    options: Mapping[str, Any],
    given: frozenset[str],
    environment: Mapping[str, str],
    run_command: RunCommand = run_command,
) -> dict[str, RawValue]:
    """Derive option defaults from Slurm, keyed by names such as ``rdzv_id``.

    ``given`` is the set of options that the user passed explicitly. No defaults are returned for them.

    Raises:
        UsageError: this is not an ``srun`` task, or the host of task 0 cannot be determined.
    """
    job = environment.get("SLURM_JOB_ID")
    step = environment.get("SLURM_STEP_ID")
    if not job or not step:
        where = "directly in the batch script" if job else "outside a Slurm job"
        raise UsageError(f"--from-slurm cannot be used {where}. Run: srun procguard-run --from-slurm ...")
    tasks = _int_from_env(environment, "SLURM_STEP_NUM_TASKS")
    task = _int_from_env(environment, "SLURM_PROCID")
    restarts = environment.get("SLURM_RESTART_COUNT") or "0"
    found = {
        "nnodes": RawValue("SLURM_STEP_NUM_TASKS", str(tasks)),
        "rdzv_id": RawValue(
            "SLURM_JOB_ID", f"slurm-{job}.{step}" + ("" if restarts == "0" else f"-{restarts}")
        ),
        "forward_signals": FORWARDED_PREEMPTION,
    }
    # Several nodes meet at task 0's host, unless they have an address or meet in the checkpoint directory.
    _, max_nodes = options["nnodes"] if "nnodes" in given else (tasks, tasks)
    if (
        max_nodes > 1
        and not options["standalone"]
        and not given & {"rdzv_endpoint", "master_addr", "checkpoint_dir"}
    ):
        port = FIRST_PORT + int(job) % NUM_PORT_RANGES * PORTS_PER_JOB
        found["master_addr"] = RawValue("SLURM_STEP_NODELIST", _first_host(environment, run_command))
        found["master_port"] = RawValue("SLURM_JOB_ID", str(port))
        found["node_rank"] = RawValue("SLURM_PROCID", str(task))
    return {name: written for name, written in found.items() if name not in given}


def variables(
    options: Mapping[str, Any],
    environment: Mapping[str, str],
    now: float,
    run_command: RunCommand = run_command,
) -> dict[str, str]:
    """Return the environment variables to add for the workers, except those that are already set.

    ``now`` is Unix time.
    """
    found = {}
    _, max_nodes = options["nnodes"]
    is_alone = max_nodes == 1 or options["standalone"]
    if (
        is_alone
        and not options.get("replicas")
        and not (environment.get("REPLICA_GROUP_ID") or environment.get("REPLICA_ID"))
    ):
        # Each task is its own replica group, identified by ``SLURM_PROCID``. Slurm jobs that share a
        # coordination server would have clashing IDs, so give each job its own ``PROCGUARD_JOB_ID``.
        found["REPLICA_GROUP_ID"] = environment["SLURM_PROCID"]
        found["PROCGUARD_JOB_ID"] = f"slurm-{environment['SLURM_JOB_ID']}"
    if options["stop_before_end"] and (end := _end_of_job(environment, now, run_command)):
        found[STOP_AT] = f"{end - options['stop_before_end']:.0f}"
    return {name: text for name, text in found.items() if not environment.get(name)}


def exit_with_slurmstepd() -> None:
    """Send SIGHUP to this process when its parent, slurmstepd, exits.

    Without slurmstepd, Slurm cannot terminate the task. SIGTERM is not used, because the agent forwards the
    signal to its workers, and they may interpret SIGTERM as a request to stop every replica of the job.
    """
    with suppress(OSError):  # slurmstepd has already exited, or the kernel lacks pidfd_open
        pidfd = pidfd_open(os.getppid())

        def wait() -> None:
            select.select([pidfd], [], [])
            os.kill(os.getpid(), signal.SIGHUP)

        threading.Thread(target=wait, name="procguard-slurmstepd", daemon=True).start()


def watch_first_node(
    environment: Mapping[str, str],
    run_command: RunCommand = run_command,
    why_job_cannot_continue: Callable[[], str] = lambda: "The job depends on that node",
) -> None:
    """Requeue the job if it cannot continue without its first node, which runs the batch script and ``srun``.

    With ``--no-kill``, Slurm would leave such a job running indefinitely. To limit the load on Slurm, only
    the second and third nodes poll for this failure, each from a single task.

    ``why_job_cannot_continue`` returns an empty string if the job can continue.
    """

    def watch() -> None:
        while True:
            time.sleep(POLL_INTERVAL_S)
            # Ignore errors: Slurm may be unreachable, or may refuse to requeue the job.
            with suppress(OSError, subprocess.SubprocessError, ValueError):
                if has_lost_first_node(environment["SLURM_JOB_ID"], run_command):
                    if not (why := why_job_cannot_continue()):
                        _log.warning("The node that ran the batch script was lost. The job continues")
                        return
                    _log.warning("Requeuing the job: the node that ran its batch script was lost. %s", why)
                    run_command(("scontrol", "requeue", environment["SLURM_JOB_ID"]))

    if environment.get("SLURM_NODEID") in ("1", "2") and environment.get("SLURM_LOCALID") == "0":
        threading.Thread(target=watch, name="procguard-first-node", daemon=True).start()


def has_lost_first_node(job: str, run_command: RunCommand) -> bool:
    """Return whether the batch script ran on a node that is no longer part of the job.

    Always False for an interactive job, because ``salloc`` or ``srun`` may run on a login node.
    """
    is_batch, batch_host, nodes = run_command(("squeue", "-h", "-j", job, "-O", BATCH_COLUMNS)).split()
    return is_batch != "0" and batch_host not in run_command(("scontrol", "show", "hostnames", nodes)).split()


def seconds_left(text: str) -> float | None:
    """Parse the ``%L`` field of ``squeue``, such as ``1-02:03:04``. Return None if unlimited or unknown."""
    match = _DURATION_PATTERN.fullmatch(text.strip())
    if match is None:
        return None
    days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
    return float(((days * 24 + hours) * 60 + minutes) * 60 + seconds)


def _int_from_env(environment: Mapping[str, str], name: str) -> int:
    text = environment.get(name, "")
    if not text.isdecimal():
        raise UsageError(f"--from-slurm: {name} must be a number, got {text!r}. Launch with srun.")
    return int(text)


def _first_host(environment: Mapping[str, str], run_command: RunCommand) -> str:
    nodes = environment.get("SLURM_STEP_NODELIST") or environment.get("SLURM_JOB_NODELIST", "")
    try:
        first, *_ = run_command(("scontrol", "show", "hostnames", nodes)).split()
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        why = getattr(error, "stderr", "") or str(error)
        raise UsageError(
            f"--from-slurm: scontrol could not expand the node list {nodes!r} ({why.strip()}). Add "
            "scontrol to PATH, or set --master-addr or --rdzv-endpoint"
        ) from None
    return first


def _end_of_job(environment: Mapping[str, str], now: float, run_command: RunCommand) -> float | None:
    """Return the Unix time at which the job hits its time limit, or None if unlimited or unknown."""
    # Slurm 22.05 does not set SLURM_JOB_END_TIME.
    if (end := environment.get("SLURM_JOB_END_TIME", "")).isdecimal():
        return float(end)
    try:
        left_s = seconds_left(run_command(("squeue", "-h", "-j", environment["SLURM_JOB_ID"], "-o", "%L")))
    except (OSError, subprocess.SubprocessError) as error:
        _log.warning("Ignoring --stop-before-end because the job's time limit is unknown: %s", error)
        return None
    return None if left_s is None else now + left_s
