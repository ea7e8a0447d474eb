"""Wraps the Slurm command-line tools for ``procguard slurm``.

``squeue`` is always available and lists jobs for a few minutes after they end (``MinJobAge``). ``sacct`` is
used only for jobs that ``squeue`` no longer lists, because many clusters have accounting disabled.
"""

from __future__ import annotations

import getpass
import os
import subprocess
from collections.abc import Mapping, Sequence

from procguard.errors import ProcGuardError, UsageError
from procguard.exit_codes import SIGNAL_BASE
from procguard.slurm.core import UNKNOWN, Job

TIMEOUT_S = 60.0
COLUMNS = {"JobID": 20, "Name": 300, "State": 30, "exit_code": 12, "NodeList": 2000}
INHERITED_VARIABLES = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS")
"""The only ``SLURM_*`` environment variables that are passed to Slurm commands.

If this process itself runs in a Slurm job, the others would leak that job's settings into new jobs.
"""


class SlurmError(ProcGuardError):
    """A Slurm command failed."""


class Slurm:
    """Manages the current user's jobs named ``NAME-0``, ``NAME-1`` and so on."""

    def __init__(self, name: str, environment: Mapping[str, str] = os.environ) -> None:
        self._name = name
        self._environment = {
            key: value
            for key, value in environment.items()
            if not key.startswith("SLURM_") or key in INHERITED_VARIABLES
        }

    def submit(
        self, replica: int, command: Sequence[str], exclude: Sequence[str], variables: Mapping[str, str]
    ) -> int:
        """Submit a replica's job and return its ID. Raises ``SlurmError``."""
        options = ["--parsable", "--no-requeue", f"--job-name={self._name}-{replica}"]
        if exclude:
            options.append(f"--exclude={','.join(exclude)}")
        answer = self._run(["sbatch", *options, *command], variables)
        return int(answer.strip().partition(";")[0])  # sbatch prints "JOB_ID" or "JOB_ID;CLUSTER"

    def jobs(self, known: Mapping[int, int] | None = None) -> list[Job]:
        """Return the jobs that ``squeue`` lists, plus any other jobs in ``known``. Raises ``SlurmError``.

        ``known`` maps the ID of each previously seen job to its replica index.
        """
        columns = ",".join(f"{name}:{width}" for name, width in COLUMNS.items())
        answer = self._run(["squeue", "-h", "-a", "-t", "all", "-u", getpass.getuser(), "-O", columns])
        found = [job for line in answer.splitlines() if (job := self._parse_squeue_line(line))]
        ids = {job.id for job in found}
        return found + [
            self._job_from_sacct(job, replica) for job, replica in (known or {}).items() if job not in ids
        ]

    def cancel(self, jobs: Sequence[int]) -> None:
        self._run(["scancel", *map(str, jobs)])

    def _parse_squeue_line(self, line: str) -> Job | None:
        cells = []
        at = 0
        for width in COLUMNS.values():
            cells.append(line[at : at + width].strip())
            at += width
        job, name, state, status, nodes = cells
        start, _, replica = name.rpartition("-")
        if start != self._name or not replica.isdecimal():
            return None
        return Job(int(job), int(replica), state, exit_code(int(status)), self._hosts(nodes, state))

    def _hosts(self, nodes: str, state: str) -> tuple[str, ...]:
        if "[" not in nodes:
            return tuple(nodes.split(",")) if nodes else ()
        # Expanding a range such as "node[1-4]" takes an ``scontrol`` call, so skip it for running jobs.
        # Individual host names are needed only after a job ends, to count failures per node.
        if state in ("RUNNING", "COMPLETING"):
            return (nodes,)
        return tuple(self._run(["scontrol", "show", "hostnames", nodes]).split())

    def _job_from_sacct(self, job: int, replica: int) -> Job:
        try:
            answer = self._run(["sacct", "-X", "-n", "-P", "-j", str(job), "-o", "State,ExitCode"])
            state, code = answer.splitlines()[0].split("|")
            number, _, signal = code.partition(":")
            status = int(number) or (SIGNAL_BASE + int(signal) if int(signal) else 0)
            return Job(job, replica, state.split()[0], status)
        except (SlurmError, ValueError, IndexError):
            return Job(job, replica, UNKNOWN)

    def _run(self, command: Sequence[str], variables: Mapping[str, str] | None = None) -> str:
        try:
            done = subprocess.run(
                command,
                env={**self._environment, **(variables or {})},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        except FileNotFoundError:
            raise UsageError(
                f"{command[0]}: command not found. Run this on a host with Slurm, such as a login node."
            ) from None
        except (OSError, subprocess.TimeoutExpired) as error:
            raise SlurmError(str(error)) from None
        if done.returncode:
            why = done.stderr.strip() or f"exit code {done.returncode}"
            raise SlurmError(f"{command[0]}: {why}")
        return done.stdout


def exit_code(status: int) -> int:
    """Convert a wait status to an exit code, with 128 + N for signal N."""
    signal_number = status & 0x7F
    return SIGNAL_BASE + signal_number if signal_number else os.waitstatus_to_exitcode(status)
