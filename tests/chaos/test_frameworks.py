"""Train three replicas through twenty faults (SIGKILL, SIGSTOP or SIGTERM), restarting those that exit.

This covers a plain loop, Lightning and Transformers. Survivors must continue, weights must match after each
step, and the replicas must report no divergence. Each sample must be used once per epoch, the loss must fall
as it does without faults, and checkpoints must load.
"""

from __future__ import annotations

import importlib.util
import json
import os
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any

import pytest

from tests.lighthouse.running import Lighthouse
from tests.nursery import Child, Nursery

pytestmark = pytest.mark.chaos

SEED = int(os.environ.get("CHAOS_SEED", "16"))
REPLICAS, BLOWS = 3, 20
BLOW_KINDS = [signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM]
"""SIGTERM is a preemption signal, after which a replica leaves gracefully."""
ABSENT_S = 2.0
"""A replica that has taken no step for this long counts as absent."""
STOPPED_S = 2.0
STEP_S = 0.1
STEPS_AFTERWARDS = 50
UNDISTURBED_SEEDS = (1, 2, 3)
DEADLINE_S = 900

Said = dict[str, list[dict[str, Any]]]


class Replica(Child):
    """A replica process and the read position in its log."""

    def __init__(self, log: Path) -> None:
        super().__init__(log)
        self._read_bytes = 0

    def news(self) -> Iterator[dict[str, Any]]:
        """Yield the events printed since the last call."""
        if not self.log.exists():
            return
        with self.log.open("rb") as log:
            log.seek(self._read_bytes)
            new = log.read()
        whole, end, _ = new.rpartition(b"\n")
        self._read_bytes += len(whole + end)
        for line in whole.splitlines():
            if line.startswith(b'{"event"'):
                yield json.loads(line)


class Job:
    """Replicas by name, and the events of all processes that ran under each name."""

    def __init__(self, framework: str, folder: Path, lighthouse: Lighthouse, **variables: object) -> None:
        folder.mkdir(exist_ok=True)
        self._framework, self._folder = framework, folder
        self._environ = {
            "PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{lighthouse.port}",
            "PROCGUARD_CHECK_STATE_EVERY": "50",
            "FOLDER": str(folder),
            **{name: str(value) for name, value in variables.items()},
        }
        self._nursery = Nursery("tests.chaos.framework_nursery", framework, environ={"OMP_NUM_THREADS": "1"})
        self._started = 0
        self.said: Said = defaultdict(list)
        self.heard_at: dict[str, float] = {}
        self.running: dict[str, Replica] = {}

    def start(self, name: str) -> None:
        self._started += 1
        replica = self.running[name] = Replica(self._folder / f"{self._started:03d}-{name}.log")
        self._nursery.start(replica, [self._framework], {**self._environ, "REPLICA_GROUP_ID": name})

    def hear(self, name: str) -> None:
        for event in self.running[name].news():
            self.said[name].append(event)
            if event["event"] == "step":
                self.heard_at[name] = time.monotonic()

    def listen(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for name in self.running:
                self.hear(name)
            time.sleep(0.05)

    def until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline, self.tail()
            self.listen(0.1)

    def present(self) -> list[str]:
        """Return the replicas that took a step recently."""
        now = time.monotonic()
        return sorted(name for name, at in self.heard_at.items() if now - at < ABSENT_S)

    def until_present(self, names: Collection[str]) -> None:
        self.until(lambda: {*names} <= {*self.present()})

    def until_together(self, count: int) -> None:
        self.until(lambda: len(self.present()) >= count)

    def until_ended(self, *names: str) -> None:
        self.until(lambda: all(self.running[name].code is not None for name in names))
        for name in names:
            self.hear(name)

    def strike(self, name: str, blow: signal.Signals) -> None:
        pid = self.running[name].pid
        os.kill(pid, blow)
        if blow is signal.SIGSTOP:
            self.listen(STOPPED_S)
            os.kill(pid, signal.SIGCONT)
        else:
            self.until_ended(name)
            self.start(name)
        self.heard_at.pop(name, None)

    def last_step(self) -> int:
        return max((event["step"] for event in steps(self.said)), default=0)

    def tail(self) -> str:
        """Return the last log lines of each replica, excluding events."""
        logs = [replica.log.read_text().splitlines() for replica in self.running.values()]
        return "\n".join(line for log in logs for line in [x for x in log if x and x[0] != "{"][-15:])

    def alarms(self) -> list[str]:
        """Return the log lines that report diverged state."""
        logs = [log.read_text(errors="replace").splitlines() for log in self._folder.glob("*.log")]
        return [line for log in logs for line in log if "have diverged" in line]

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *exception: object) -> None:
        self._nursery.close()


def steps(said: Said) -> Iterator[dict[str, Any]]:
    return (event for events in said.values() for event in events if event["event"] == "step")


@pytest.mark.parametrize("framework", ["loop", "lightning", "transformers"])
def test_training_is_correct_under_repeated_faults(framework: str, tmp_path: Path) -> None:
    package = "torch" if framework == "loop" else framework
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed: pip install 'procguard[{package}]'")
    print(f"CHAOS_SEED={SEED} make chaos")
    with (
        Lighthouse("--port=0").listening() as lighthouse,
        Job(framework, tmp_path / "struck", lighthouse, SEED=0, STEP_S=STEP_S) as job,
    ):
        strike_often(job, Random(SEED))
        assert job.alarms() == []
    check_weights(job.said)
    check_samples(job.said)
    check_checkpoints(framework, tmp_path, job.said)
    check_losses(framework, tmp_path, job.said)


def strike_often(job: Job, random: Random) -> None:
    for name in map(str, range(REPLICAS)):
        job.start(name)
    job.until_present(job.running)
    for _ in range(BLOWS):
        job.until_together(random.choice([2, 3]))  # with two, the third may still be restarting
        job.listen(random.uniform(0, 3))
        victim, blow = random.choice(job.present()), random.choice(BLOW_KINDS)
        others = {name: job.running[name] for name in job.present() if name != victim}
        job.strike(victim, blow)
        for name in others:
            job.heard_at.pop(name, None)
        job.until_present(others)  # the survivors continue regardless of the victim
        assert all(job.running[name] is replica and replica.code is None for name, replica in others.items())
    job.until_present(job.running)
    end = job.last_step() + STEPS_AFTERWARDS
    job.until(lambda: job.last_step() >= end)
    job.until_present(job.running)


# --- Checks ---


def check_weights(said: Said) -> None:
    weights = defaultdict(list)
    for event in steps(said):
        weights[event["step"], event["quorum"]].append(event["weights"])
    assert {step: digests for step, digests in weights.items() if len(set(digests)) > 1} == {}
    compared = sum(len(digests) > 1 for digests in weights.values())
    assert compared > len(weights) / 2, "most steps were taken by several"


def check_samples(said: Said) -> None:
    """Check that each sample is used once per epoch, so that usage counts never differ by more than one."""
    from tests.chaos.framework_replica import PARTS, SAMPLES

    committed: dict[int, int] = {}
    tried = defaultdict(list)
    for name, events in said.items():
        for event in events:
            if event["event"] == "step":
                committed[event["step"]] = max(event["quorum"], committed.get(event["step"], 0))
            elif event["event"] == "try":
                tried[event["step"] + 1, event["quorum"], name].append(event["samples"])
    learned: Counter[int] = Counter(dict.fromkeys(range(SAMPLES), 0))
    for step in range(1, max(committed)):
        for name in said:
            for batch in tried[step, committed[step], name][-PARTS:]:
                learned.update(batch)
        assert max(learned.values()) - min(learned.values()) <= 1, f"after step {step}"
    assert min(learned.values()) > 1
    print(len(committed), "steps,", min(learned.values()), "epochs")


def check_checkpoints(framework: str, folder: Path, said: Said) -> None:
    """Check that the due checkpoints exist and load, and that the last one has the replicas' weights."""
    from tests.chaos.framework_replica import CHECKPOINT_EVERY_STEPS

    found = checkpoints(framework, folder / "struck")
    due = range(CHECKPOINT_EVERY_STEPS, max(event["step"] for event in steps(said)), CHECKPOINT_EVERY_STEPS)
    if framework != "loop":  # the plain loop does not guarantee every checkpoint
        assert {*due} <= {*found}
    last = max(found)
    with (
        Lighthouse("--port=0").listening() as lighthouse,
        Job(framework, folder / "resumed", lighthouse, RESUME=found[last], STEPS=last + 2) as job,
    ):
        job.start("0")
        job.until_ended("0")
        assert job.running["0"].code == 0, job.tail()
    begin, *events = job.said["0"]
    assert begin["step"] == last
    assert begin["weights"] in {event["weights"] for event in steps(said) if event["step"] == last}
    assert [event["step"] for event in events if event["event"] == "step"] == [last + 1, last + 2]


def checkpoints(framework: str, folder: Path) -> dict[int, Path]:
    """Load all checkpoints, and return their paths by step."""
    import torch

    if framework == "transformers":
        from transformers import GPT2LMHeadModel

        found = {path.parent: json.loads(path.read_text()) for path in folder.glob("*/procguard_state.json")}
        assert all(GPT2LMHeadModel.from_pretrained(path) for path in found)
    else:
        paths = [*folder.glob("*.ckpt"), *folder.glob("*.pt")]
        state = "procguard" if framework == "lightning" else "manager"
        found = {path: torch.load(path, weights_only=False)[state] for path in paths}
    return {state["step"]: path for path, state in found.items()}


def losses(said: Said) -> dict[int, float]:
    """Return the loss over the whole dataset, keyed by committed batches // LOSS_EVERY_BATCHES."""
    from tests.chaos.framework_replica import LOSS_EVERY_BATCHES

    return {event["batches"] // LOSS_EVERY_BATCHES: event["loss"] for event in steps(said) if "loss" in event}


def check_losses(framework: str, folder: Path, said: Said) -> None:
    """Check that the loss is no worse than in three equally long fault-free runs, within their spread."""
    disturbed, undisturbed = losses(said), []
    as_many = max(event["batches"] for event in steps(said)) // REPLICAS
    for seed in UNDISTURBED_SEEDS:
        with (
            Lighthouse("--port=0", f"--min-replicas={REPLICAS}").listening() as lighthouse,
            Job(framework, folder / str(seed), lighthouse, SEED=seed, STEPS=as_many) as job,
        ):
            for name in map(str, range(REPLICAS)):
                job.start(name)
            job.until_ended(*job.running)
            assert [replica.code for replica in job.running.values()] == [0] * REPLICAS, job.tail()
        undisturbed.append(losses(job.said))
    common = sorted({*disturbed}.intersection(*undisturbed))
    print("disturbed  ", [round(disturbed[at], 3) for at in common])
    for each in undisturbed:
        print("undisturbed", [round(each[at], 3) for at in common])
    averages = [mean(each[at] for at in common) for each in undisturbed]
    noise = max(averages) - min(averages)
    assert mean(disturbed[at] for at in common) <= max(averages) + noise
