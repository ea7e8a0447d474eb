"""Runs one job of the self-test in its own directory, and reads the steps that its workers commit.

A ``Plan`` selects the mode: ``PLAIN`` is the torchrun baseline, and the others are two replicas,
``--auto-prepare`` and one world. A plan with ``timed_from`` measures step times. Without it, the job trains
until it is stopped, while the caller injects faults.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from procguard.containment.error_log import DIRECTORY_VARIABLE, HEADLINE
from procguard.demo.processes import running_tagged, tagged_environment
from procguard.errors import ProcGuardError
from procguard.selftest.records import (
    AUTO,
    COMMITS_FILE,
    MACHINE_FILE,
    MISMATCH_FILE,
    PLAIN,
    PLAN_FILE,
    REPLICAS,
    SHARING,
    Commit,
    Machine,
    Plan,
)
from procguard.selftest.results import matches
from procguard.system.decoding import resolved
from procguard.system.helper_process import describe_exit

TRAINER = "procguard.selftest.trainer"
PROGRESS_TIMEOUT_S = 10
"""Ends a hang on the releases of PyTorch that give too little evidence of a deadlock."""
POLL_S = 0.1
ERRORS_DIRECTORY = "errors"
WAIT_SHARE = 0.5
"""The share of the whole time that one wait may take, so that a hung job leaves time for the other jobs."""
LOG_CHARS_KEPT = 50_000


class JobFailed(ProcGuardError):
    """A job has exited unexpectedly, has diverged, or has run out of time."""


class OutOfTime(JobFailed):
    """A job was still running at its deadline."""


class Job:
    def __init__(self, directory: Path, deadline: float) -> None:
        self._directory = directory
        self._deadline = deadline
        self._log = directory / "log"
        self._commits_file = directory / COMMITS_FILE
        self._wait_s = WAIT_SHARE * (deadline - time.monotonic())
        directory.mkdir()
        self._log.touch()
        self._commits_file.touch()
        self.commits: list[Commit] = []

    def describe_machine(self) -> Machine:
        with self._running([TRAINER], {}):
            self.wait_for_exit(0)
        return msgspec.json.decode((self._directory / MACHINE_FILE).read_bytes(), type=resolved(Machine))

    def can_share_over_nccl(self, plan: Plan) -> bool:
        """Return whether two plain PyTorch workers complete a collective of NCCL on the same GPU."""
        try:
            with self.training(msgspec.structs.replace(plan, mode=SHARING)):
                self.wait_for_exit(0)
        except JobFailed:
            return False
        return True

    @contextmanager
    def training(self, plan: Plan) -> Iterator[None]:
        """Start or resume the job, and kill what remains of it at the end of the block."""
        (self._directory / PLAN_FILE).write_bytes(msgspec.json.encode(plan))
        workers = plan.workers
        environment = {"CUDA_VISIBLE_DEVICES": plan.visible_gpus if plan.machine.gpus else ""}
        if workers > 2:
            # A replica with several GPUs uses two communicators concurrently, which could otherwise deadlock.
            environment["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"
        launcher = ["procguard.agent", "--checkpoint-dir=checkpoints"]
        options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={workers}"]
        if plan.mode in (PLAIN, SHARING):
            launcher = ["torch.distributed.run"]
        elif plan.mode == REPLICAS:
            options = ["--replicas=2", f"--nproc-per-node={workers // 2}"]
        elif plan.mode == AUTO:
            options.append("--auto-prepare")
        elif plan.timed_from is None:
            # One world during the faults, whose checks read the launcher's event log.
            options += ["--warm-restart", "--log-dir=logs"]
            if not plan.machine.shows_deadlocks:
                options.append(f"--progress-timeout={PROGRESS_TIMEOUT_S}")
        with self._running([*launcher, *options, "--module", TRAINER], environment):
            yield

    def latest(self) -> list[Commit]:
        """Return each worker's last commit, in the order of the workers."""
        by_worker = {commit.worker: commit for commit in self.commits}
        return [by_worker[worker] for worker in sorted(by_worker)]

    def last_step(self) -> int:
        return max((commit.step for commit in self.commits), default=0)

    def wait(self, condition: Callable[[], bool]) -> None:
        """Read new commits until ``condition`` holds. Raises ``JobFailed`` on an exit or a timeout."""
        deadline = time.monotonic() + self._wait_s
        while True:
            code = self.launcher.poll()
            lines = self._commits_file.read_bytes().split(b"\n")[len(self.commits) : -1]
            for line in lines:
                self._add(msgspec.json.decode(line, type=resolved(Commit)))
            if self._internal_errors():  # a job survives most of them, so no other check would fail
                raise JobFailed(f"{HEADLINE}; its traceback is at the end of the log")
            if condition():
                return
            if code is not None:
                raise JobFailed(f"the job {describe_exit(code)}")
            if time.monotonic() > min(deadline, self._deadline):
                raise OutOfTime("the job ran out of time; on a busy machine, raise --timeout")
            time.sleep(POLL_S)

    def expire(self) -> None:
        """End the current and all later waits. Any thread may call this."""
        self._deadline = time.monotonic()

    def wait_for_exit(self, code: int) -> None:
        self.wait(lambda: self.launcher.returncode == code)

    def request_mismatch(self) -> None:
        (self._directory / MISMATCH_FILE).touch()

    def events(self) -> list[dict[str, Any]]:
        """Return the launcher's event log, which only one world writes."""
        logs = (path.read_bytes() for path in self._directory.glob("logs/*/events.jsonl"))
        return [msgspec.json.decode(line) for log in logs for line in log.split(b"\n")[:-1]]

    def log(self) -> str:
        return self._log.read_text(errors="replace")[-LOG_CHARS_KEPT:] + self._internal_errors()

    def _internal_errors(self) -> str:
        return "".join(
            path.read_text(errors="replace") for path in self._directory.glob(f"{ERRORS_DIRECTORY}/*")
        )

    def _add(self, commit: Commit) -> None:
        # ProcGuard retires a replica that has diverged, so a wait for it would only run out of time.
        if not all(matches(commit, other) for other in self.commits if other.step == commit.step):
            raise JobFailed(f"two processes have different weights at step {commit.step}")
        self.commits.append(commit)

    @contextmanager
    def _running(self, command: list[str], environment: dict[str, str]) -> Iterator[None]:
        directory = self._directory
        # A killed job leaves temporary files. The jobs also share the compiler's cache there.
        environment = tagged_environment(directory) | environment | {"TMPDIR": str(directory.parent)}
        environment[DIRECTORY_VARIABLE] = str(directory / ERRORS_DIRECTORY)
        with running_tagged(command, environment, self._log, directory) as launcher:
            self.launcher = launcher
            yield
