"""A job of real trainers whose replicas can be killed and restarted."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.loops.analysis import Kill
from benchmarks.loops.journal import Event, Reader, path_of
from benchmarks.loops.variants import Variant

REPOSITORY = Path(__file__).parent.parent.parent
POLL_S = 0.02
TRAINING_TIMEOUT_S = 90.0
"""The time allowed for all replicas to start and commit a step together, on a loaded machine."""
LOG_TAIL_LINES = 12


class TrainingStopped(Exception):
    """The run cannot continue."""


class Trainer:
    """One rank of a replica group, seen through its journal."""

    def __init__(self, directory: Path, group: int, rank: int) -> None:
        self.group, self.rank = group, rank
        self._reader = Reader(path_of(directory, group, rank))
        self.starts_wanted = 1

    @property
    def events(self) -> list[Event]:
        return self._reader.read()

    @property
    def starts(self) -> list[int]:
        """The indices of the ``start`` events, one per process."""
        return [place for place, event in enumerate(self.events) if event["event"] == "start"]

    @property
    def pid(self) -> int:
        pid: int = self.events[self.starts[-1]]["pid"]
        return pid

    def trains_with(self, groups: int) -> bool:
        """Return whether the current process has committed a step with ``groups`` replicas."""
        starts = self.starts
        if len(starts) > self.starts_wanted:
            raise TrainingStopped(f"replica {self.group}, rank {self.rank} exited unexpectedly")
        if len(starts) < self.starts_wanted:
            return False
        current = self.events[starts[-1] :]
        return any(e["event"] == "step" and e["committed"] and e["replicas"] == groups for e in current)


class Job:
    """All replica groups of one variant. Each writes a log to the job's directory."""

    def __init__(self, variant: Variant, directory: Path, lighthouse: str) -> None:
        self._variant = variant
        self._directory = directory
        self._lighthouse = lighthouse
        self.trainers = [
            Trainer(directory, group, rank)
            for group in range(variant.groups)
            for rank in range(variant.ranks)
        ]
        self._processes = [self._start(group) for group in range(variant.groups)]

    def _start(self, group: int) -> subprocess.Popen[bytes]:
        command = [*self._variant.program, f"--journal={self._directory}", *self._variant.flags]
        if self._variant.by_torchrun:
            torchrun = f"-m torch.distributed.run --nnodes=1 --max-restarts=100 --master_port={_free_port()}"
            command = [*torchrun.split(), f"--nproc_per_node={self._variant.ranks}", *command]
        with (self._directory / f"{group}.log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, *command],
                cwd=REPOSITORY,
                env={
                    **os.environ,
                    "PYTHONPATH": str(REPOSITORY),
                    "OMP_NUM_THREADS": "1",
                    "TMPDIR": str(self._directory),  # killed multiprocessing workers leave files there
                    "PROCGUARD_LIGHTHOUSE": self._lighthouse,
                    "TORCHFT_LIGHTHOUSE": f"http://{self._lighthouse}",
                    "REPLICA_GROUP_ID": str(group),
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches only the benchmark, which cleans up
            )

    def await_training(self) -> None:
        """Wait until every replica has committed a step with all others since it was last started.

        Raises:
            TrainingStopped: The wait timed out, or a replica exited without being killed.
        """
        deadline = time.monotonic() + TRAINING_TIMEOUT_S
        while not all(trainer.trains_with(self._variant.groups) for trainer in self.trainers):
            if ended := [
                group for group, process in enumerate(self._processes) if process.poll() is not None
            ]:
                raise TrainingStopped(f"replicas {ended} exited unexpectedly\n{self._logs()}")
            if time.monotonic() > deadline:
                raise TrainingStopped(
                    f"no step with all replicas within {TRAINING_TIMEOUT_S:g} s\n{self._logs()}"
                )
            time.sleep(POLL_S)

    def kill(self, group: int, rank: int) -> Kill:
        """Send SIGKILL to one trainer. Its forked children keep running."""
        (victim,) = [one for one in self.trainers if (one.group, one.rank) == (group, rank)]
        pid = victim.pid
        at = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        for trainer in self.trainers:
            trainer.starts_wanted += trainer.group == group  # all ranks of the group restart
        return Kill(at, group)

    def restart(self, group: int) -> None:
        """Restart a killed replica, unless torchrun does so."""
        if not self._variant.by_torchrun:
            self._processes[group].wait()
            self._processes[group] = self._start(group)

    def _logs(self) -> str:
        logs = sorted(self._directory.glob("*.log"))
        return "\n".join(
            "\n".join([f"--- {log.name}", *log.read_text().splitlines()[-LOG_TAIL_LINES:]]) for log in logs
        )


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port: int = server.getsockname()[1]
        return port
