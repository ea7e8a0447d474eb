"""Fault injection into real processes that run torchft's unmodified Manager and Gloo group on ProcGuard.

The training script, ``tests/torchft_train.py``, uses only torchft. Its collective timeout is longer than the
test's deadline, so the survivors continue in time only if ProcGuard aborts their collective.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.lighthouse.running import REPOSITORY, Lighthouse, free_ports

if find_spec("torchft") is None:  # the import takes seconds, so only the fork server does it
    pytest.skip("torchft is not installed: pip install procguard[torchft]", allow_module_level=True)

RANKS = 2
DEADLINE_S = 180.0
"""The deadline for operations that take a second on an idle machine. It is below the collective timeout."""
TICK_S = 0.02
STEPS_TO_FINISH = 10
LONG_TIMEOUTS = (
    "--heartbeat-timeout-ms=5000",
    "--thread-heartbeat-timeout-ms=20000",
    "--disconnect-grace-ms=3000",
)
"""Longer lighthouse timeouts, because a loaded machine may delay a heartbeat by a second."""
Event = dict[str, Any]


class Trainer:
    """One rank, forked by the fork server."""

    def __init__(self, group: str, rank: int, pid: int, out: Path, err: Path) -> None:
        self.group, self.rank, self.pid = group, rank, pid
        self._out, self._err = out, err

    @property
    def events(self) -> list[Event]:
        text = self._out.read_text()
        return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines()]

    @property
    def steps(self) -> list[Event]:
        return [event for event in self.events if event["event"] == "step"]

    @property
    def committed(self) -> list[Event]:
        return [event for event in self.steps if event["committed"]]

    @property
    def log(self) -> str:
        return self._err.read_text(errors="replace")

    def events_of(self, event: str) -> list[Event]:
        return [each for each in self.events if each["event"] == event]


class Job:
    """A fork server and its trainers. The tests share it, and each uses its own lighthouse."""

    def __init__(self) -> None:
        self._start_events: list[Event] = []
        self._changed = threading.Condition()
        self.codes: dict[int, int] = {}
        self._trainers: list[Trainer] = []
        self._forkserver = subprocess.Popen(
            [sys.executable, "-m", "tests.torchft_forkserver"],
            cwd=REPOSITORY,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def begin(self, directory: Path, port: int) -> None:
        self._directory = directory
        self._port = port
        self._last_step = directory / "last_step"

    def end(self) -> None:
        """Kill the trainers that are still running."""
        for trainer in self._trainers:
            if trainer.pid not in self.codes:
                os.kill(trainer.pid, signal.SIGKILL)
            self.code(trainer)
        self._trainers.clear()
        self.codes.clear()

    def _read(self) -> None:
        assert self._forkserver.stdout is not None
        for line in self._forkserver.stdout:
            event = json.loads(line)
            with self._changed:
                if "ended" in event:
                    self.codes[event["ended"]] = event["code"]
                else:
                    self._start_events.append(event)
                self._changed.notify_all()

    def start(self, group: str, **environ: str) -> list[Trainer]:
        """Start all ranks of a replica group, with their own store."""
        store = str(free_ports())
        trainers = [self._start(group, 0, store, environ)]
        # Start rank 0 first, because clients of a missing store retry with exponential backoff.
        self.until(lambda: bool(trainers[0].events_of("store")), "rank 0 opens the store")
        return trainers + [self._start(group, rank, store, environ) for rank in range(1, RANKS)]

    def _start(self, group: str, rank: int, store: str, environ: dict[str, str]) -> Trainer:
        name = f"{group}-{rank}-{len(self._trainers)}"
        out, err = self._directory / f"{name}.out", self._directory / f"{name}.err"
        out.touch()
        variables = {
            "REPLICA_GROUP_ID": group,
            "RANK": str(rank),
            "WORLD_SIZE": str(RANKS),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": store,
            "LAST_STEP": str(self._last_step),
            "PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{self._port}",
            **environ,
        }
        assert self._forkserver.stdin is not None
        self._forkserver.stdin.write(
            json.dumps({"environ": variables, "out": str(out), "err": str(err)}) + "\n"
        )
        self._forkserver.stdin.flush()
        with self._changed:
            assert self._changed.wait_for(lambda: self._start_events, DEADLINE_S)
            pid = self._start_events.pop(0)["started"]
        trainer = Trainer(group, rank, pid, out, err)
        self._trainers.append(trainer)
        return trainer

    def until(self, holds: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not holds():
            if time.monotonic() > deadline:
                logs = "\n".join(f"--- {t.group}/{t.rank}\n{t.log[-3000:]}" for t in self._trainers)
                raise AssertionError(f"timed out waiting until {what}\n{logs}")
            with self._changed:
                self._changed.wait(TICK_S)

    def train(self, *trainers: Trainer, groups: int) -> None:
        """Wait until each trainer commits two more steps with ``groups`` participants."""
        before = {trainer.pid: len(trainer.steps) for trainer in trainers}

        def further(trainer: Trainer) -> bool:
            later = trainer.steps[before[trainer.pid] :]
            return len([s for s in later if s["committed"] and s["participants"] == groups]) >= 2

        self.until(lambda: all(map(further, trainers)), f"{groups} groups commit together")

    def code(self, trainer: Trainer) -> int:
        self.until(lambda: trainer.pid in self.codes, f"{trainer.group}/{trainer.rank} exits")
        return self.codes[trainer.pid]

    def finish(self, *trainers: Trainer) -> list[Event]:
        """Stop all trainers at the same future step, and return their final events."""
        scratch = self._last_step.with_suffix(".new")
        scratch.write_text(str(max(t.steps[-1]["step"] for t in trainers) + STEPS_TO_FINISH))
        scratch.rename(self._last_step)
        assert {self.code(trainer) for trainer in trainers} == {0}, [t.log[-2000:] for t in trainers]
        return [trainer.events_of("ended")[0] for trainer in trainers]

    def close(self) -> None:
        assert self._forkserver.stdin is not None and self._forkserver.stdout is not None
        self._forkserver.stdin.close()
        self._forkserver.wait(DEADLINE_S)
        self._reader.join(DEADLINE_S)
        self._forkserver.stdout.close()


@pytest.fixture(scope="module")
def shared_job() -> Iterator[Job]:
    job = Job()
    try:
        yield job
    finally:
        job.close()


@pytest.fixture
def job(shared_job: Job, tmp_path: Path) -> Iterator[Job]:
    with Lighthouse("--port=0", *LONG_TIMEOUTS) as lighthouse:
        shared_job.begin(tmp_path, lighthouse.listening().port)
        try:
            yield shared_job
        finally:
            shared_job.end()


@pytest.mark.parametrize(
    "fsdp", [pytest.param("0", id="ddp", marks=pytest.mark.chaos), pytest.param("1", id="fsdp")]
)
def test_a_replica_group_keeps_training_when_its_peer_group_is_killed_and_later_rejoins(
    job: Job, fsdp: str
) -> None:
    """Two groups of two ranks train with DDP or FSDP. Group 1 is killed mid-step and then restarted.

    It must load the state of group 0, and both groups must finish with the same weights.
    """
    zero, one = job.start("0", FSDP=fsdp), job.start("1", FSDP=fsdp)
    job.train(*zero, *one, groups=2)

    # Suspend rank 1 of group 1, so that its peer in group 0 blocks in a collective. Gloo does not detect a
    # suspended rank, and aborting the Gloo group does not unblock that collective.
    os.kill(one[1].pid, signal.SIGSTOP)
    # Kill rank 0 of group 1. Both ranks of group 0 must be notified, including the blocked one.
    os.kill(one[0].pid, signal.SIGKILL)
    job.train(*zero, groups=1)
    assert all("Peer failure received: replica 1:" in trainer.log for trainer in zero)
    os.kill(one[1].pid, signal.SIGKILL)

    one = job.start("1", FSDP=fsdp)
    job.train(*zero, *one, groups=2)
    assert all(trainer.events_of("healed") for trainer in one)
    ended = job.finish(*zero, *one)
    for rank in range(RANKS):
        weights = {(e["step"], e["weights"]) for e in ended if e["rank"] == rank}
        assert len(weights) == 1, ended
    # The two ranks of a group hold different shards.
    assert len({event["weights"] for event in ended}) == RANKS
    losses = [step["loss"] for step in zero[0].committed]
    assert losses[-1] < losses[0] / 2
