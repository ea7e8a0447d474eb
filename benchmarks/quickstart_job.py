"""Runs a script under ``procguard-run --replicas``, and hangs one rank of the quickstart's script."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

QUICKSTART = Path(__file__).parents[1] / "docs" / "getting-started" / "quickstart.md"
REPLICAS = 2
TIMEOUT_S = 300.0
HANG_STEP = 10
JOURNAL = """\
import json, os, time
REPLICA, RANK = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["RANK"])

def log(event, **fields):
    fields |= {"event": event, "replica": REPLICA, "rank": RANK, "pid": os.getpid(), "at": time.time()}
    with open("journal", "a") as journal:
        journal.write(json.dumps(fields) + "\\n")

def weights():
    return [value for parameter in model.parameters() for value in parameter.flatten().tolist()]

"""
BEFORE_LOOP = """\
log("start")
while open("journal").read().count('"start"') < {processes}:
    time.sleep(0.05)
"""
AFTER_STEP = """\
        if optimizer.step() and manager.is_participating():
            members = manager.num_participants()
            log("commit", step=manager.current_step(), members=members, samples=inputs[:, 0].tolist())
            if (REPLICA, RANK) == {victim} and manager.current_step() >= {step} and members > 1:
                log("hang")
                time.sleep(10_000)
"""
Event = dict[str, Any]


class Job:
    """A running job, and the journal that its ranks write."""

    def __init__(self, directory: Path, ranks: int) -> None:
        self.directory, self._ranks = directory, ranks
        self._events: list[Event] = []
        self._journal_offset = 0
        self.launch()

    def launch(self) -> None:
        """Run the job's command, which resumes from the checkpoints of an earlier run."""
        environment = {key: value for key, value in os.environ.items() if not key.startswith("PROCGUARD_")}
        flags = [f"--replicas={REPLICAS}", f"--nproc-per-node={self._ranks}"]
        with open(self.directory / "console", "ab") as console:
            self.launcher = subprocess.Popen(
                [sys.executable, "-m", "procguard.agent", *flags, "train.py"],
                cwd=self.directory,
                env=environment,
                stdout=console,
                stderr=console,
            )

    def events(self, event: str, since: float = 0.0) -> list[Event]:
        with open(self.directory / "journal", "rb") as journal:
            journal.seek(self._journal_offset)
            lines = journal.read().split(b"\n")[:-1]
        self._journal_offset += sum(len(line) + 1 for line in lines)
        self._events += map(json.loads, lines)
        return [each for each in self._events if each["event"] == event and each["at"] > since]

    def console(self) -> str:
        return (self.directory / "console").read_text(errors="replace")

    def wait(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            is_running = self.launcher.poll() is None
            if condition():
                return
            if not is_running or time.monotonic() > deadline:
                raise RuntimeError(f"gave up waiting for {what}:\n{self.console()[-4000:]}")
            time.sleep(0.5)

    def finish(self) -> None:
        self.wait(lambda: self.launcher.poll() == 0, "the job to succeed")

    def error(self, reference: list[float]) -> float:
        """Return the largest difference between any rank's final weights and the reference."""
        finals = self.events("final")
        return max(
            float(abs(a - b)) for each in finals for a, b in zip(each["weights"], reference, strict=True)
        )


@contextmanager
def running(script: str, ranks: int) -> Iterator[Job]:
    """Start the script with default settings. It can call ``log`` and ``weights``."""
    with tempfile.TemporaryDirectory() as name:
        Path(name, "train.py").write_text(JOURNAL + script)
        Path(name, "journal").touch()
        job = Job(Path(name), ranks)
        try:
            yield job
        finally:
            job.launcher.terminate()
            job.launcher.wait()


def _source() -> str:
    return str(re.findall(r"```python\n(.*?)```", QUICKSTART.read_text(), re.DOTALL)[0])


def instrumented(optimizer_step: str, epochs: int, before_loop: str = "") -> str:
    """Return the quickstart's script, with other code in place of its ``optimizer.step()``."""
    script = _source()
    for pattern, replacement in (
        (r"(for epoch in loader.epochs)\(\d+\)", rf"{before_loop}\1({epochs})"),
        (r" +optimizer.step\(\).*\n", optimizer_step),
        (r"(?=manager.shutdown)", 'log("final", weights=weights())\n'),
    ):
        script, count = re.subn(pattern, replacement, script)
        assert count == 1, f"the quickstart's script no longer matches {pattern}"
    return script


def hang_trial(ranks: int, seed: int) -> tuple[float, float]:
    """Return the seconds from a hang to the next commit without that replica, and the weights' error.

    The script is the quickstart's, with two epochs and a journal. Its batches depend on the membership, so
    the reference is one plain PyTorch process that repeats the committed batches.
    """
    optimizer_step = AFTER_STEP.format(victim=divmod(seed % (REPLICAS * ranks), ranks), step=HANG_STEP)
    script = instrumented(optimizer_step, 2, BEFORE_LOOP.format(processes=REPLICAS * ranks))
    with running(script, ranks) as job:
        job.finish()
        (hang,), commits = job.events("hang"), job.events("commit")
        resumed_at = min(each["at"] for each in commits if each["at"] > hang["at"] and each["members"] == 1)
        return resumed_at - hang["at"], job.error(_replay(_source(), commits))


def _replay(source: str, commits: list[Event]) -> list[float]:
    import torch

    made: dict[str, Any] = {}
    exec(source.partition("manager, model")[0], made)  # the quickstart's data, model and optimizer
    model, optimizer, features = made["model"], made["optimizer"], made["features"]
    rows = {value: row for row, value in enumerate(features[:, 0].tolist())}
    steps = defaultdict(list)
    for commit in commits:
        steps[commit["step"]].append(features[[rows[value] for value in commit["samples"]]])
    for step in sorted(steps):
        optimizer.zero_grad()
        losses = [torch.nn.functional.cross_entropy(model(x), x.argmax(1)) for x in steps[step]]
        torch.autograd.backward(torch.stack(losses).mean())
        optimizer.step()
    return [value for parameter in model.parameters() for value in parameter.flatten().tolist()]
