"""A job whose replicas and lighthouse are restarted whenever they exit, as a scheduler would do."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from benchmarks.loops.analysis import Journals
from benchmarks.loops.failures import LIGHTHOUSE, STOP, WEDGE, Failure
from benchmarks.loops.job import POLL_S, REPOSITORY, Trainer, TrainingStopped
from benchmarks.loops.journal import stuck_path
from benchmarks.timeouts import COLLECTIVE_TIMEOUT, PROGRESS_TIMEOUT, lighthouse_flags
from procguard.system.network.servers import ReservedPort

RESTART_AFTER_S = 0.5
STUCK_S = 10.0
"""A suspended or hung replica is killed after this time, as an operator would do."""
START_S = 180.0
"""The time allowed until all replicas commit their first step together, on a loaded machine."""


def procguard_lighthouse(port: int, directory: Path, settings: str) -> list[str]:
    command = [sys.executable, "-m", "procguard.lighthouse.cli", f"--port={port}", f"--state-dir={directory}"]
    return [*command, "--min-replicas=1", *lighthouse_flags(settings)]


def torchft_lighthouse(port: int, directory: Path, settings: str) -> list[str]:
    program = str(Path(sys.executable).with_name("torchft_lighthouse"))
    return [program, f"--bind=127.0.0.1:{port}", "--min_replicas=1", *lighthouse_flags(settings, "_")]


LIGHTHOUSES: Mapping[str, Callable[[int, Path, str], list[str]]] = {
    "procguard": procguard_lighthouse,
    "torchft": torchft_lighthouse,
}
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(REPOSITORY)}
LOG_TAIL_CHARS = 2000


def timeout_environment(settings: str) -> dict[str, str]:
    """Return the environment variables that apply these settings to either library."""
    timeouts = {
        "PROCGUARD_TIMEOUT_SEC": COLLECTIVE_TIMEOUT[settings],
        "TORCHFT_TIMEOUT_SEC": COLLECTIVE_TIMEOUT[settings],
        "PROCGUARD_PROGRESS_TIMEOUT_SEC": PROGRESS_TIMEOUT[settings],
    }
    return {name: f"{timeout.total_seconds():g}" for name, timeout in timeouts.items() if timeout}


class RestartedProcess:
    """A process that is restarted shortly after each exit."""

    def __init__(self, command: list[str], environment: Mapping[str, str], log: Path, stuck: Path) -> None:
        self._command, self._environment, self._log = command, {**os.environ, **environment}, log
        self._stuck = stuck
        self.begin()

    def begin(self) -> None:
        """Start the process."""
        self._restart_at = self._kill_at = float("inf")
        self._stuck.unlink(missing_ok=True)
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                cwd=REPOSITORY,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches only the benchmark, which cleans up
            )

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def inject(self, kind: str, now: float) -> None:
        """Inject a fault of this kind."""
        if kind == WEDGE:
            self._stuck.touch()
        else:
            self._process.send_signal(signal.SIGSTOP if kind == STOP else signal.SIGKILL)
        if kind in (STOP, WEDGE):
            self._kill_at = now + STUCK_S

    def poll(self, now: float) -> None:
        """Kill the process if it has been stuck for ``STUCK_S``, and restart it if that is due."""
        if now >= self._kill_at:
            self._process.kill()
        if self.has_exited:
            self._restart_at = min(self._restart_at, now + RESTART_AFTER_S)
            if now >= self._restart_at:
                self.begin()


class RestartingJob:
    """Replicas that run ``checkpointing_trainer``, and their lighthouse, with all files in one directory.

    The caller must clean up the processes, for example with ``kill_descendants_on_exit``.
    """

    def __init__(self, library: str, settings: str, directory: Path, groups: int, step_time_s: float) -> None:
        self._trainers = [Trainer(directory, group, 0) for group in range(groups)]
        self._directory = directory
        with closing(ReservedPort()) as held:
            port = held.port
        command = LIGHTHOUSES[library](port, directory / "lighthouse", settings)
        self._lighthouse = RestartedProcess(
            command, ENVIRONMENT, directory / "lighthouse.log", directory / "none"
        )
        self._await_lighthouse(port)
        address = f"127.0.0.1:{port}"
        trainer = [sys.executable, "-m", "benchmarks.loops.checkpointing_trainer", library, str(directory)]
        self._replicas = [
            RestartedProcess(
                [*trainer, str(step_time_s)],
                {
                    **ENVIRONMENT,
                    **timeout_environment(settings),
                    "PROCGUARD_LIGHTHOUSE": address,
                    "TORCHFT_LIGHTHOUSE": f"http://{address}",
                    "REPLICA_GROUP_ID": str(group),
                },
                directory / f"{group}.log",
                stuck_path(directory, group),
            )
            for group in range(groups)
        ]

    def await_training(self) -> None:
        """Wait until all replicas have committed a step together. Raises ``TrainingStopped`` on a timeout."""
        deadline = time.monotonic() + START_S
        while not all(trainer.trains_with(len(self._trainers)) for trainer in self._trainers):
            if time.monotonic() > deadline:
                raise TrainingStopped(f"no step with all replicas within {START_S:g} s\n{self._log_of('0')}")
            time.sleep(POLL_S)

    def run_until(self, until: float) -> None:
        """Keep restarting processes that exit, until the monotonic time ``until``."""
        while (now := time.monotonic()) < until:
            for process in (self._lighthouse, *self._replicas):
                process.poll(now)
            time.sleep(min(POLL_S, until - now))

    def inject(self, failure: Failure) -> float:
        """Inject a fault, and return its monotonic time."""
        now = time.monotonic()
        target = self._lighthouse if failure.kind == LIGHTHOUSE else self._replicas[failure.group]
        target.inject(failure.kind, now)
        return now

    def journals(self) -> Journals:
        """Return the events of all replicas so far."""
        return {(trainer.group, trainer.rank): trainer.events for trainer in self._trainers}

    def _await_lighthouse(self, port: int) -> None:
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline and not self._lighthouse.has_exited:
            with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
                return
            time.sleep(POLL_S)
        raise TrainingStopped(f"the lighthouse does not answer\n{self._log_of('lighthouse')}")

    def _log_of(self, name: str) -> str:
        return (self._directory / f"{name}.log").read_text()[-LOG_TAIL_CHARS:]
