"""Ends a Slurm job whose batch script was lost with the job's first node.

Slurm keeps a ``--no-kill`` job running until its batch script exits. The script and its ``srun`` run on the
first node. If that node is lost, training can continue, but the allocation would stay idle afterward.

Each ``procguard-run --from-slurm`` therefore calls ``Allocation.finish`` as it exits. That requeues or
cancels the job if all of the following hold:

1. This node has released the *lease*, the file in the checkpoint directory that the lighthouse's host keeps
   renewing (see ``agent.discovery.hosting``).
2. The first node has left no recent *exit note*, a file that its task writes when it exits.
3. ``srun`` is unreachable, or Slurm has reported the loss of the first node.
4. No other launcher takes over the lease, so this one was the last.
5. Slurm still lists the job as a running batch job.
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
from procguard.process.stop_signals import stop_signals
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.locations import locate, storage_at
from procguard.system.signals import PREEMPTION_SIGNALS
from procguard.wire.lease_record import LEASE_DIRECTORY

_log = logging.getLogger(__name__)

TAKEOVER_S = 2 * LAPSED_S
"""If no launcher writes to the lease for this long, none is running."""
STORAGE_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 5.0
REQUEUES_MAX = 10
"""The limit on requeues after a failure. Requeues after a graceful stop are not limited."""
EXIT_NOTE = "first-node-exited"
_EXIT_NOTE_PATH = f"{LEASE_DIRECTORY}/{EXIT_NOTE}"


class Allocation:
    """A Slurm job as one of its tasks sees it. ``directory`` is ``--checkpoint-dir``, or None."""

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
        self._has_lost_first_node = False

    def why_job_cannot_continue(self) -> str:
        """Return why the job must be requeued now that its first node is lost, or an empty string.

        ``slurm.watch_first_node`` calls this during training, and does the requeuing.
        """
        self._has_lost_first_node = True
        if self._directory is None:
            return "Pass --checkpoint-dir to continue without that node"
        # Tasks block once the output that slurmstepd cannot send to srun has filled its buffers.
        if any(stat.S_ISFIFO(os.fstat(fd).st_mode) or os.isatty(fd) for fd in (STDOUT_FD, STDERR_FD)):
            return "Its srun carried the output. Use srun --output=%x-%j-%t.log to continue without that node"
        # Once this task is exiting, ``finish`` decides instead, by its exit code.
        if self._is_lease_renewed() or self._is_exiting:
            return ""
        return f"No other node hosts the lighthouse in {self._directory}"

    def finish(self, exit_code: int) -> None:
        """End the allocation if this is the job's last task and the batch script is gone."""
        self._is_exiting = True
        if not self._check_directory_in_time():
            return
        try:
            # A repeated preemption signal would otherwise end the only task that can still requeue the job.
            with stop_signals(lambda number: None, PREEMPTION_SIGNALS):
                if self._is_srun_reachable() or self._is_lease_renewed():
                    return
                # Never requeue a job that was canceled meanwhile.
                if self._is_running_batch_job() and not self._is_srun_reachable():
                    self._end_allocation(exit_code)
        except (OSError, subprocess.SubprocessError) as error:
            _log.warning("Cannot end Slurm job %s, whose batch script was lost: %s", self._job, error)

    def _check_directory_in_time(self) -> bool:
        """Run ``_check_directory``, but return False if the disk hangs, so that the task can still exit."""
        may_have_to_end_job = threading.Event()

        def check() -> None:
            if self._check_directory():
                may_have_to_end_job.set()

        thread = threading.Thread(target=check, daemon=True)
        thread.start()
        thread.join(STORAGE_TIMEOUT_S)
        return may_have_to_end_job.is_set()

    def _check_directory(self) -> bool:
        """Return whether this task was the lighthouse's last host, and the first node may have been lost.

        The first node's task leaves its exit note instead. That spares a healthy job the connection to srun,
        which srun logs as an error. Slurm is no substitute, because it takes minutes to notice a lost node.
        """
        if self._directory is None:
            return False
        storage = storage_at(self._directory)
        with suppress(OSError):
            if self._environment.get("SLURM_NODEID") == "0":
                if storage.names(LEASE_DIRECTORY):
                    storage.put(_EXIT_NOTE_PATH, self._step.encode())
                return False
            lease = read_lease(self._directory)
            was_last_host = lease is not None and lease.is_released and lease.host == socket.gethostname()
            return was_last_host and not self._has_exit_note(storage)
        return False

    def _has_exit_note(self, storage: Storage) -> bool:
        """Return whether the first node's task of this Slurm step exited around the lease's last write."""
        with suppress(OSError):
            times = {entry.name: entry.modified for entry in storage.entries(LEASE_DIRECTORY)}
            is_recent = max(times.values(), default=0.0) - times.get(EXIT_NOTE, 0.0) < TAKEOVER_S
            return is_recent and storage.read(_EXIT_NOTE_PATH, RECORD_BYTES_MAX) == self._step.encode()
        return False

    def _is_running_batch_job(self) -> bool:
        columns = self._run_command(("squeue", "-h", "-j", self._job, "-O", "BatchFlag:9,State:99")).split()
        if len(columns) != 2:
            return False
        batch_flag, state = columns
        return batch_flag != "0" and state == "RUNNING"

    def _is_srun_reachable(self) -> bool:
        if self._has_lost_first_node:
            return False  # another process may be listening on its port by now
        host = self._environment.get("SLURM_SRUN_COMM_HOST", "")
        port = self._environment.get("SLURM_SRUN_COMM_PORT", "")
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
            lease = read_lease(self._directory)
            if lease != before and lease and not lease.is_released:
                return True
        return False

    def _end_allocation(self, exit_code: int) -> None:
        """Requeue a job that was stopped, or killed by a signal and may yet succeed. Cancel any other."""
        restarts = int(self._environment.get("SLURM_RESTART_COUNT") or 0)
        if exit_code == STOPPED or (exit_code >= SIGNAL_BASE and restarts < REQUEUES_MAX):
            _log.warning("Requeuing the job after exit code %d, because its batch script was lost", exit_code)
            with suppress(subprocess.CalledProcessError):  # the job may have --no-requeue
                self._run_command(("scontrol", "requeue", self._job))
                return
        _log.warning("Releasing the nodes after exit code %d, because the batch script was lost", exit_code)
        self._run_command(("scancel", self._job))
