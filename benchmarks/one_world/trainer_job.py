"""Runs ``trainer_worker``: a Llama with 5.5 million parameters, on two Gloo ranks with one thread each."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import psutil

RANKS, LIMIT_S = 2, 900.0
PROCGUARD = ("procguard.agent", "--checkpoint-dir=run1", "--auto-prepare")
TORCHRUN = ("torch.distributed.run", "--standalone", "--max-restarts=100")
WORKER = Path(__file__).with_name("trainer_worker.py")
# Gloo can read the previous attempt's addresses if torchrun's workers share the rendezvous store.
VARIABLES = {"OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


class TrainerJob:
    def __init__(self, directory: Path, launcher: Sequence[str], save_steps: int) -> None:
        self.directory = directory
        options = f"--nproc-per-node={RANKS}", "--log-dir=logs", str(WORKER), str(save_steps)
        (directory / "journal.jsonl").touch()
        with (directory / "console.log").open("wb") as log:
            self.process = psutil.Popen(
                [sys.executable, "-m", *launcher, *options],
                cwd=directory,
                env=os.environ | VARIABLES | {"TMPDIR": str(directory)},
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def _journal(self) -> list[list[float]]:
        return list(map(json.loads, (self.directory / "journal.jsonl").read_text().split("\n")[:-1]))

    @property
    def step(self) -> int:
        return int(max((step for step, _ in self._journal()), default=0))

    def await_step(self, step: int, times: int = 1) -> float:
        """Wait until the job has begun ``step`` this many times, and return when it did."""

        def beginnings() -> list[float]:
            return [at for each, at in self._journal() if each == step]

        self._wait(lambda: len(beginnings()) >= times, f"step {step}")
        return beginnings()[times - 1]

    def await_standby(self) -> None:
        def is_ready() -> bool:
            events = "".join(path.read_text() for path in self.directory.glob("logs/*/events.jsonl"))
            return events.rfind("standby ready") > events.rfind("standby importing")

        self._wait(is_ready, "a standby")

    def signal(self, number: int) -> None:
        with suppress(psutil.NoSuchProcess):
            for process in (self.process, *self.process.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + LIMIT_S
        while not condition():
            if time.monotonic() > deadline or self.process.poll() is not None:
                log = (self.directory / "console.log").read_text(errors="replace")
                raise click.ClickException(f"the job did not reach {what}:\n{log[-3000:]}")
            time.sleep(0.2)


@contextmanager
def training(launcher: Sequence[str], save_steps: int = 0) -> Iterator[TrainerJob]:
    with TemporaryDirectory(prefix="one-world-", ignore_cleanup_errors=True) as directory:
        job = TrainerJob(Path(directory), launcher, save_steps)
        try:
            job.await_step(1)
            yield job
        finally:
            job.signal(signal.SIGKILL)
            job.process.wait()
