"""Runs ``trainer_worker``: a Llama with 5.5 million parameters, on two Gloo ranks with one thread each."""

from __future__ import annotations

import fcntl
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import psutil

from stress.nemesis.hosts import base_environment

RANKS, LIMIT_S = 2, 900.0
TORCHRUN, ONE_WORLD, REPLICAS = "torchrun", "one world", "replicas"
_PROCGUARD = ("procguard.agent", "--checkpoint-dir=run1", "--auto-prepare")
LAUNCHERS = {
    TORCHRUN: ("torch.distributed.run", "--max-restarts=100"),
    ONE_WORLD: _PROCGUARD,
    REPLICAS: (*_PROCGUARD, f"--replicas={RANKS}"),
}
ON_ONE_NODE = {
    TORCHRUN: ("--standalone", f"--nproc-per-node={RANKS}"),
    ONE_WORLD: (f"--nproc-per-node={RANKS}",),
    REPLICAS: (),
}
WORKER = Path(__file__).with_name("trainer_worker.py")
# Gloo can read the previous attempt's addresses if torchrun's workers share the rendezvous store.
VARIABLES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


class StepStart(NamedTuple):
    """A line of the job's journal."""

    step: int
    rank: int
    at: float


class JobStalled(click.ClickException):
    """The job has exited, or has not made the expected progress in time."""


class TrainerJob:
    """A job on one node. With positive ``save_steps``, the script saves the Trainer's own checkpoints."""

    def __init__(self, directory: Path, mode: str, save_steps: int) -> None:
        self.directory, self.mode, self._save_steps = directory, mode, save_steps
        self.launchers: list[subprocess.Popen[bytes]] = []
        self._launches = 0
        self._locks = ExitStack()
        self._journal: list[StepStart] = []
        (directory / "journal.jsonl").touch()

    def command(self, *options: str) -> list[str]:
        launcher = *LAUNCHERS[self.mode], *options, f"--log-dir=logs-{self._launches}"
        return [sys.executable, "-m", *launcher, str(WORKER), str(self._save_steps)]

    def command_on_one_node(self) -> list[str]:
        return self.command(*ON_ONE_NODE[self.mode])

    def launch(self) -> None:
        self._launches += 1
        command = self.command_on_one_node()
        variables = base_environment() | VARIABLES | {"TMPDIR": str(self.directory)}
        with (self.directory / "console.log").open("ab") as log:
            launcher = subprocess.Popen(command, cwd=self.directory, env=variables, stdout=log, stderr=log)
        self.launchers = [launcher]

    def close(self) -> None:
        self.signal(signal.SIGKILL)
        for launcher in self.launchers:
            launcher.wait()
        self.end_hang()

    def console(self) -> str:
        return "\n".join(path.read_text(errors="replace") for path in sorted(self.directory.glob("*.log")))

    def journal(self) -> list[StepStart]:
        new_lines = (self.directory / "journal.jsonl").read_text().split("\n")[len(self._journal) : -1]
        self._journal += [StepStart(*json.loads(line)) for line in new_lines]
        return self._journal

    @property
    def step(self) -> int:
        return max((each.step for each in self.journal()), default=0)

    def await_step(self, step: int) -> float:
        """Wait until all ranks have begun ``step``, and return when the last rank by number did."""

        def times() -> dict[int, float]:
            return {each.rank: each.at for each in self.journal() if each.step == step}

        self.wait(lambda: len(times()) == RANKS, f"step {step}")
        return times()[RANKS - 1]

    def await_all_ranks(self, after_step: int, limit_s: float = LIMIT_S) -> None:
        """Wait until all ranks have begun the same two steps after ``after_step``."""

        def steps_of(rank: int) -> set[int]:
            return {each.step for each in self.journal() if each.rank == rank and each.step > after_step}

        what = f"a step of all ranks after step {after_step}"
        self.wait(lambda: len(set.intersection(*map(steps_of, range(RANKS)))) >= 2, what, limit_s)

    def order(self, fault: str, step: int) -> Path:
        """Make the last rank fail as it begins ``step``. The returned file appears when it does."""
        (order := self.directory / f"fault-{step}").write_text(fault)
        fcntl.flock(self._locks.enter_context(order.open("rb")), fcntl.LOCK_EX)
        return self.directory / f"injected-{step}"

    def end_hang(self) -> None:
        """Release the lock for which a hung rank waits."""
        self._locks.close()

    def has_standbys(self) -> bool:
        logs = (path.read_text() for path in self.directory.glob(f"logs-{self._launches}/*/events.jsonl"))
        ready = sum(each.rfind("standby ready") > each.rfind("standby importing") for each in logs)
        return ready == len(self.launchers)

    def hold_for_standbys(self) -> None:
        """Hold training until the standbys are ready, because they import much faster on idle cores."""
        if self.has_standbys():
            return
        hang = self.order("hang", step := self.step + 5)
        self.wait(lambda: hang.exists() and self.has_standbys(), "a standby on every node")
        self.end_hang()
        self.await_all_ranks(step)

    def signal(self, number: int) -> None:
        running = [psutil.Process(each.pid) for each in self.launchers if each.poll() is None]
        for launcher in running:
            for process in (launcher, *launcher.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def wait(self, condition: Callable[[], bool], what: str, limit_s: float = LIMIT_S) -> None:
        deadline = time.monotonic() + limit_s
        while not condition():
            if time.monotonic() > deadline or self.launchers[0].poll() is not None:
                raise JobStalled(f"{self.mode}: the job did not reach {what}:\n{self.console()[-3000:]}")
            time.sleep(0.2)


@contextmanager
def training(
    mode: str, save_steps: int = 0, kind: Callable[[Path, str, int], TrainerJob] = TrainerJob
) -> Iterator[TrainerJob]:
    with (
        TemporaryDirectory(prefix="one-world-", ignore_cleanup_errors=True) as directory,
        closing(kind(Path(directory), mode, save_steps)) as job,
    ):
        job.launch()
        job.await_all_ranks(after_step=0)
        yield job
