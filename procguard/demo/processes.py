"""Manages the child processes of ``procguard demo``: a lighthouse (the quorum server) and the replicas.

``Processes.close`` kills all descendants of the demo, and finds them by an inherited environment variable.
Without this cleanup, each replica's monitor process would outlive the replica by a few seconds. Each child
also exits automatically if the demo process dies.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import psutil

from procguard.demo.faults import display_name
from procguard.demo.journal import Entry, parse
from procguard.errors import UsageError
from procguard.system.helper_process import HelperProcess, describe_exit

STEP_TIME_MS = 20
COLLECTIVE_TIMEOUT_S = 5
STEPS_MAX = 1_000_000
"""Effectively unlimited: the demo stops the replicas with a signal."""
RUN_TAG_ENV_VAR = "PROCGUARD_DEMO_RUN"
"""The environment variable that tags the processes of a demo run. Its value is the run's directory."""
KILL_TIMEOUT_S = 5.0
LOG_LINES_SHOWN = 5
PORTS = range(32_000, 32_768, 2)
"""Below the ephemeral ports, which an outgoing connection can take while the lighthouse is down."""
CLEARED_PREFIXES = (
    "PROCGUARD_",
    "TORCHFT_",
    "REPLICA_",
    "NUM_REPLICA_",
    "TORCHELASTIC_",
    "MASTER_",
    "RANK",
    "WORLD_SIZE",
)
"""Environment variables with these prefixes are removed, so that user settings cannot affect the demo."""


@dataclass
class ReplicaProcess:
    """One rank of a replica, with its output log and its event log (training events as JSON lines)."""

    replica_id: str
    rank: int
    name: str
    process: subprocess.Popen[bytes]
    log: Path
    event_log: BinaryIO
    is_exit_expected: bool = False
    """True if the demo killed any rank of this replica, in which case every exit code is acceptable."""
    _partial_line: bytes = b""

    def entries(self) -> Iterator[Entry]:
        """Yield the event log entries written since the last call."""
        *lines, self._partial_line = (self._partial_line + self.event_log.read()).split(b"\n")
        for line in lines:
            yield parse(self.name, line.decode())


class Processes:
    """Runs the demo's processes in ``directory``, until ``close`` is called.

    Args:
        ranks: The number of processes per replica.
        proactive: Whether replicas abort a step as soon as they are notified of a peer's failure. Otherwise
            they wait for the collective to fail or time out.
        port: The lighthouse's port. 0 picks a free one, but then the lighthouse cannot be restarted.
    """

    def __init__(self, directory: Path, *, ranks: int, proactive: bool, seed: int, port: int = 0) -> None:
        self.directory = directory
        self._port = port
        self._ranks = ranks
        self._proactive = proactive
        self._seed = seed
        self._environ = tagged_environment(directory)
        self._helpers: list[HelperProcess] = []
        self.replica_processes: list[ReplicaProcess] = []
        self._lighthouse: subprocess.Popen[bytes] | None = None
        self._lighthouse_start_count = 0
        self.start_lighthouse()

    @property
    def _lighthouse_log(self) -> Path:
        return self.directory / "lighthouse.log"

    def start_lighthouse(self) -> None:
        command = ["procguard.lighthouse.cli", f"--port={self._port}", "--log-format=json"]
        state = [f"--state-dir={self.directory / 'lighthouse'}"] if self._port else []
        self._lighthouse = self._start([*command, *state], self._lighthouse_log, {})
        self._lighthouse_start_count += 1

    def kill_lighthouse(self) -> float:
        """Kill the lighthouse with SIGKILL. Return the monotonic time just before the signal was sent."""
        assert self._lighthouse is not None
        at = time.monotonic()
        self._lighthouse.kill()
        self._lighthouse.wait()
        self._lighthouse = None
        return at

    def lighthouse_address(self) -> str | None:
        """Return the lighthouse's address, or None if it is not listening yet after its latest start."""
        *lines, _ = self._lighthouse_log.read_text().split("\n")
        records = [json.loads(line) for line in lines if line.startswith("{")]
        addresses = [str(record["address"]) for record in records if "address" in record]
        return addresses[-1] if len(addresses) == self._lighthouse_start_count else None

    def start_replica(self, replica_id: str, address: str) -> None:
        restart_count = sum(
            1
            for rank_process in self.replica_processes
            if rank_process.replica_id == replica_id and rank_process.rank == 0
        )
        for rank in range(self._ranks):
            self._start_rank(replica_id, rank, restart_count, address)

    def _start_rank(self, replica_id: str, rank: int, restart_count: int, address: str) -> None:
        name = display_name(replica_id, rank, self._ranks)
        stem = f"replica-{name.replace('/', '-rank-')}-process-{restart_count + 1}"
        event_log = self.directory / f"{stem}.jsonl"
        event_log.touch()
        options = {
            "steps": STEPS_MAX,
            "step-time-ms": STEP_TIME_MS,
            "timeout": COLLECTIVE_TIMEOUT_S,
            "seed": self._seed + len(self.replica_processes),
            "journal": event_log,
        }
        environ = {
            "PROCGUARD_LIGHTHOUSE": address,
            "PROCGUARD_PROACTIVE_RECOVERY": str(int(self._proactive)),
            "REPLICA_GROUP_ID": replica_id,
            "RANK": str(rank),
            "WORLD_SIZE": str(self._ranks),
            "TORCHELASTIC_RUN_ID": "demo",
            "TORCHELASTIC_RESTART_COUNT": str(restart_count),
        }
        command = ["procguard.demo.train_digits", *(f"--{key}={value}" for key, value in options.items())]
        log = self.directory / f"{stem}.log"
        process = self._start(command, log, environ)
        self.replica_processes.append(
            ReplicaProcess(replica_id, rank, name, process, log, event_log.open("rb"))
        )

    def group(self, replica_id: str) -> list[ReplicaProcess]:
        """Return the processes from the replica's latest start, in rank order."""
        return [
            rank_process for rank_process in self.replica_processes if rank_process.replica_id == replica_id
        ][-self._ranks :]

    def inject_fault(self, replica_id: str, rank: int, signum: signal.Signals) -> float:
        """Send a signal to one rank. Return the monotonic time just before it was sent."""
        group = self.group(replica_id)
        for rank_process in group:
            rank_process.is_exit_expected = signum is signal.SIGKILL
        at = time.monotonic()
        os.kill(group[rank].process.pid, signum)
        return at

    def request_finish(self, replica_id: str) -> None:
        """Send SIGUSR1 to one replica, which makes all replicas finish training after the same step."""
        for rank_process in self.group(replica_id):
            os.kill(rank_process.process.pid, signal.SIGUSR1)

    def has_replica_exited(self, replica_id: str) -> bool:
        return all(rank_process.process.poll() is not None for rank_process in self.group(replica_id))

    def entries(self) -> list[Entry]:
        return sorted(
            (entry for rank_process in self.replica_processes for entry in rank_process.entries()),
            key=lambda entry: entry.at,
        )

    def unexpected_exit(self) -> str:
        """Return an error message if the lighthouse exited or a replica crashed unexpectedly, else ``""``."""
        if self._lighthouse is not None and (code := self._lighthouse.poll()) is not None:
            return _exit_report("the lighthouse", code, self._lighthouse_log)
        for rank_process in self.replica_processes:
            code = rank_process.process.poll()
            if code and not rank_process.is_exit_expected:
                return _exit_report(
                    f"replica {rank_process.name} (pid {rank_process.process.pid})", code, rank_process.log
                )
        return ""

    def all_exited(self) -> bool:
        return all(rank_process.process.poll() is not None for rank_process in self.replica_processes)

    def crashed_count(self) -> int:
        """Count the replica processes that crashed for a reason other than an injected fault."""
        return sum(
            1
            for rank_process in self.replica_processes
            if not rank_process.is_exit_expected and rank_process.process.poll()
        )

    def close(self) -> None:
        kill_tagged(self.directory)
        for helper in self._helpers:
            helper.close()
        for rank_process in self.replica_processes:
            rank_process.event_log.close()

    def _start(self, command: Sequence[str], log: Path, environ: dict[str, str]) -> subprocess.Popen[bytes]:
        with log.open("ab") as output:
            helper = HelperProcess(
                *command, stdout=output, stderr=output, cwd=self.directory, env=self._environ | environ
            )
        self._helpers.append(helper)
        return helper.process


def tagged_processes(tag: str) -> list[psutil.Process]:
    """Return the running processes whose ``RUN_TAG_ENV_VAR`` environment variable equals ``tag``."""
    return [
        process
        for process in psutil.process_iter(["environ"])
        if (process.info["environ"] or {}).get(RUN_TAG_ENV_VAR) == tag
    ]


def kill_tagged(directory: Path) -> None:
    """Kill the processes that have inherited ``tagged_environment(directory)``."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while (remaining := tagged_processes(str(directory))) and time.monotonic() < deadline:
        for process in remaining:
            with suppress(psutil.Error):  # the process may have already exited
                process.kill()
        time.sleep(0.02)


@contextmanager
def running_tagged(
    command: Sequence[str], environment: dict[str, str], log: Path, cwd: Path | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a module with a tagged environment, and kill all of its processes at the end of the block."""
    with log.open("ab") as output:
        helper = HelperProcess(*command, stdout=output, stderr=output, cwd=cwd, env=environment)
    try:
        yield helper.process
    finally:
        kill_tagged(Path(environment[RUN_TAG_ENV_VAR]))
        helper.close()


def free_port() -> int:
    """Return a port N such that N and N + 1 are free. A lighthouse sends notifications on port N + 1."""
    for port in random.sample(PORTS, len(PORTS)):
        with socket.socket() as main_socket, socket.socket() as notification_socket, suppress(OSError):
            main_socket.bind(("127.0.0.1", port))
            notification_socket.bind(("127.0.0.1", port + 1))
            return port
    raise UsageError(
        f"the demo needs two consecutive ports from {PORTS.start} to {PORTS.stop}; free two of them"
    )


def tagged_environment(directory: Path) -> dict[str, str]:
    """Return an environment without the user's job settings, by which ``kill_tagged`` finds a process."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(CLEARED_PREFIXES)}
    search = os.pathsep.join(map(os.path.abspath, sys.path))
    return {**inherited, RUN_TAG_ENV_VAR: str(directory), "PYTHONPATH": search, "OMP_NUM_THREADS": "1"}


def _exit_report(name: str, code: int, log: Path) -> str:
    log_tail = "\n".join(log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:])
    return f"{name} {describe_exit(code)}; its log ends with:\n{log_tail}"
