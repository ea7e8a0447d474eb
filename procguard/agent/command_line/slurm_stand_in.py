"""Stands in for a Slurm batch script that was lost with the job's first node.

Slurm keeps a ``--no-kill`` job running until its script exits. Without the script, the allocation would stay
idle after training, so the last ``procguard-run`` to exit releases or requeues it. That is the one that
releases the lease in the checkpoint directory (see ``agent.hosting``).
"""

from __future__ import annotations

import logging
import os
import socket
import stat
import subprocess
import threading
import time
from collections.abc import Mapping
from contextlib import suppress

from procguard.agent.command_line import slurm
from procguard.agent.discovery.hosting import LAPSED_S, RENEW_S
from procguard.agent.link import STDERR_FD, STDOUT_FD
from procguard.exit_codes import SIGNAL_BASE, STOPPED
from procguard.lighthouse.lease import RECORD_BYTES_MAX, read_lease
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.wire.lease_record import LEASE_DIRECTORY

_log = logging.getLogger(__name__)

TAKEOVER_S = 2 * LAPSED_S
"""If no launcher writes to the lease for this long, none is running."""
STORAGE_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 5.0
REQUEUES_MAX = 10
"""The limit on requeues after a failure. Requeues after a graceful stop are not limited."""
EXIT_NOTE = "first-node-exited"


class StandIn:
    """One task's part in this. ``directory`` is the value of ``--checkpoint-dir``, or None."""

    def __init__(
        self,
        directory: str | None,
        environment: Mapping[str, str],
        run_command: slurm.RunCommand = slurm.run_command,
    ) -> None:
        self._directory = locate(directory) if directory else None
        self._environment = environment
        self._run_command = run_command
        self._job = environment["SLURM_JOB_ID"]
        self._step = f"{self._job}.{environment['SLURM_STEP_ID']}.{environment.get('SLURM_RESTART_COUNT', 0)}"
        self._is_exiting = False

    def why_job_cannot_continue(self) -> str:
        """Return why the job must be requeued now that its first node is lost, or an empty string."""
        if self._directory is None:
            return "Pass --checkpoint-dir to continue without that node"
        # Tasks block once the output that slurmstepd cannot send to srun has filled its buffers.
        if any(stat.S_ISFIFO(os.fstat(fd).st_mode) or os.isatty(fd) for fd in (STDOUT_FD, STDERR_FD)):
            return "Its srun carried the output. Use srun --output=%x-%j-%t.log to continue without that node"
        if self._is_lease_renewed() or self._is_exiting:
            return ""
        return f"No other node hosts the lighthouse in {self._directory}"

    def finish(self, exit_code: int) -> None:
        """End the allocation if this is the job's last task and the batch script is gone."""
        self._is_exiting = True
        found: list[bool] = []
        # The disk may hang, and that must not keep a task from exiting.
        thread = threading.Thread(target=lambda: found.append(self._exchange_notes()), daemon=True)
        thread.start()
        thread.join(STORAGE_TIMEOUT_S)
        try:
            if found != [True] or self._is_srun_reachable() or self._is_lease_renewed():
                return
            # Never requeue a job that was canceled meanwhile.
            state = self._run_command(("squeue", "-h", "-j", self._job, "-O", "BatchFlag:9,State:99")).split()
            if state[1:] == ["RUNNING"] and state[0] != "0" and not self._is_srun_reachable():
                self._end_allocation(exit_code)
        except (OSError, subprocess.SubprocessError) as error:
            _log.warning("Cannot end Slurm job %s, whose batch script was lost: %s", self._job, error)

    def _exchange_notes(self) -> bool:
        """Return whether this task was the lighthouse's last host, and the first node may have been lost.

        The first node's task leaves a note when it exits. That spares a healthy job the connection to srun,
        which srun logs as an error. Slurm is no substitute, because it takes minutes to notice a lost node.
        """
        if self._directory is None:
            return False
        storage = storage_at(self._directory)
        note = f"{LEASE_DIRECTORY}/{EXIT_NOTE}"
        with suppress(OSError):
            if self._environment.get("SLURM_NODEID") == "0":
                if storage.names(LEASE_DIRECTORY):
                    storage.put(note, self._step.encode())
                return False
            record = read_lease(self._directory)
            if record is not None and record.is_released and record.host == socket.gethostname():
                with suppress(OSError):
                    times = {entry.name: entry.modified for entry in storage.entries(LEASE_DIRECTORY)}
                    is_recent = max(times.values(), default=0.0) - times.get(EXIT_NOTE, 0.0) < TAKEOVER_S
                    return not (is_recent and storage.read(note, RECORD_BYTES_MAX) == self._step.encode())
                return True
        return False

    def _is_srun_reachable(self) -> bool:
        host, port = (self._environment.get(f"SLURM_SRUN_COMM_{name}", "") for name in ("HOST", "PORT"))
        if not (host and port.isdecimal()):
            return not slurm.has_lost_first_node(self._job, self._run_command)
        try:
            socket.create_connection((host, int(port)), CONNECT_TIMEOUT_S).close()
        except OSError:
            return False
        return True

    def _is_lease_renewed(self) -> bool:
        """Wait until a launcher writes to the lease, for at most ``TAKEOVER_S``."""
        assert self._directory is not None
        before = read_lease(self._directory)
        for _ in range(round(TAKEOVER_S / RENEW_S)):
            time.sleep(RENEW_S)
            if (record := read_lease(self._directory)) != before and record and not record.is_released:
                return True
        return False

    def _end_allocation(self, exit_code: int) -> None:
        restarts = int(self._environment.get("SLURM_RESTART_COUNT") or 0)
        if exit_code == STOPPED or (exit_code >= SIGNAL_BASE and restarts < REQUEUES_MAX):
            _log.warning("Requeuing the job after exit code %d, because its batch script was lost", exit_code)
            with suppress(subprocess.CalledProcessError):  # the job may have --no-requeue
                self._run_command(("scontrol", "requeue", self._job))
                return
        _log.warning("Releasing the nodes after exit code %d, because the batch script was lost", exit_code)
        self._run_command(("scancel", self._job))
