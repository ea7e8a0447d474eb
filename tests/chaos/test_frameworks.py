"""Train three data-parallel replicas while injecting twenty faults (SIGKILL, SIGSTOP or SIGTERM).

Replicas that exit are restarted. The test runs with a plain training loop, Lightning and Transformers. The
other replicas must keep training, the replicas' weights must match after each step, and no replica may report
divergence. Each sample must be used once per epoch, the loss must fall as it does without faults, and the
checkpoints must load.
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

from tests.harness.forkserver import ForkServer
from tests.harness.job import Job
from tests.harness.process import Process
from tests.harness.seeds import SEED
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.release

SCRIPT = """
import sys
from tests.chaos.framework_replica import main

if __name__ == "__main__":
    main(sys.argv[1])
"""
"""Imports the module after the fork, because it reads environment variables on import."""
PRELOADED = {
    "loop": ["procguard.adapters.torch"],
    "lightning": ["procguard.adapters.lightning"],
    "transformers": ["procguard.adapters.transformers", "transformers.models.gpt2.modeling_gpt2"],
}
REPLICAS, FAULTS = 3, 20
FAULT_SIGNALS = [signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM]
"""SIGTERM is a preemption signal, after which a replica leaves gracefully."""
ABSENT_S = 2.0
"""The time without a training step after which a replica counts as absent."""
STOPPED_S = 2.0
STEP_S = 0.1
STEPS_AFTERWARDS = 50
UNDISTURBED_SEEDS = (1, 2, 3)

EventsByReplica = dict[str, list[dict[str, Any]]]


class Replicas(Job):
    """Replicas by name, and the events of all processes that ran under each name."""

    deadline_s = 900

    def __init__(self, framework: str, directory: Path, lighthouse: Lighthouse, **variables: object) -> None:
        directory.mkdir(exist_ok=True)
        address = f"127.0.0.1:{lighthouse.port}"
        super().__init__(
            directory,
            PROCGUARD_LIGHTHOUSE=address,
            PROCGUARD_CHECK_STATE_EVERY=50,
            FOLDER=directory,
            **variables,
        )
        self._framework = framework
        self._script = self.write("replica.py", SCRIPT)
        self._forkserver = ForkServer(
            "tests.harness.script_forkserver", "torch._dynamo", *PRELOADED[framework]
        )
        self._collected: dict[str, int] = {}
        self.history: EventsByReplica = defaultdict(list)
        self.last_step_at: dict[str, float] = {}
        self.running: dict[str, Process] = {}

    def start(self, name: str) -> None:
        self.running[name] = self.fork(
            self._forkserver, self.directory, self._script, self._framework, REPLICA_GROUP_ID=name
        )
        self._collected[name] = 0

    def collect(self, name: str) -> None:
        for event in self.running[name].events[self._collected[name] :]:
            self._collected[name] += 1
            self.history[name].append(event)
            if event["event"] == "step":
                self.last_step_at[name] = time.monotonic()

    def listen(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() > end)

    def until(self, condition: Callable[[], bool]) -> None:
        def look() -> bool:
            for name in self.running:
                self.collect(name)
            return condition()

        super().until(look)

    def present(self) -> list[str]:
        """Return the replicas that took a step recently."""
        now = time.monotonic()
        return sorted(name for name, at in self.last_step_at.items() if now - at < ABSENT_S)

    def until_present(self, names: Collection[str]) -> None:
        self.until(lambda: {*names} <= {*self.present()})

    def until_together(self, count: int) -> None:
        self.until(lambda: len(self.present()) >= count)

    def until_exited(self, *names: str) -> None:
        self.until(lambda: all(self.running[name].returncode is not None for name in names))
        for name in names:
            self.collect(name)

    def inject(self, name: str, fault: signal.Signals) -> None:
        pid = self.running[name].pid
        os.kill(pid, fault)
        if fault is signal.SIGSTOP:
            self.listen(STOPPED_S)
            os.kill(pid, signal.SIGCONT)
        else:
            self.until_exited(name)
            self.start(name)
        self.last_step_at.pop(name, None)

    def last_step(self) -> int:
        return max((event["step"] for event in steps(self.history)), default=0)

    def divergence_warnings(self) -> list[str]:
        """Return the log lines that report diverged state."""
        logs = [log.read_text(errors="replace").splitlines() for log in self.directory.glob("*.log")]
        return [line for log in logs for line in log if "have diverged" in line]

    def close(self) -> None:
        super().close()
        self._forkserver.close()


def steps(history: EventsByReplica) -> Iterator[dict[str, Any]]:
    return (event for events in history.values() for event in events if event["event"] == "step")


@pytest.mark.parametrize("framework", ["loop", "lightning", "transformers"])
def test_repeated_faults_do_not_affect_weight_consistency_sample_coverage_checkpoints_or_loss(
    framework: str, tmp_path: Path
) -> None:
    package = "torch" if framework == "loop" else framework
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed: pip install '.[{package}]'")
    with (
        Lighthouse("--port=0").listening() as lighthouse,
        Replicas(framework, tmp_path / "faulty", lighthouse, SEED=0, STEP_S=STEP_S) as job,
    ):
        inject_faults(job, Random(SEED))
        assert job.divergence_warnings() == []
    check_weights(job.history)
    check_samples(job.history)
    check_checkpoints(framework, tmp_path, job.history)
    check_losses(framework, tmp_path, job.history)


def inject_faults(job: Replicas, random: Random) -> None:
    for name in map(str, range(REPLICAS)):
        job.start(name)
    job.until_present(job.running)
    for _ in range(FAULTS):
        # If only two replicas are awaited, the third may still be restarting
        job.until_together(random.choice([2, 3]))
        job.listen(random.uniform(0, 3))
        victim, fault = random.choice(job.present()), random.choice(FAULT_SIGNALS)
        others = {name: job.running[name] for name in job.present() if name != victim}
        job.inject(victim, fault)
        for name in others:
            job.last_step_at.pop(name, None)
        job.until_present(others)  # the other replicas must keep training
        assert all(
            job.running[name] is replica and replica.returncode is None for name, replica in others.items()
        )
    job.until_present(job.running)
    end = job.last_step() + STEPS_AFTERWARDS
    job.until(lambda: job.last_step() >= end)
    job.until_present(job.running)


# --- Checks ---


def check_weights(history: EventsByReplica) -> None:
    weights = defaultdict(list)
    for event in steps(history):
        weights[event["step"], event["quorum"]].append(event["weights"])
    assert {step: digests for step, digests in weights.items() if len(set(digests)) > 1} == {}
    compared = sum(len(digests) > 1 for digests in weights.values())
    assert compared > len(weights) / 2, "most steps must have several replicas to compare"


def check_samples(history: EventsByReplica) -> None:
    """Check that each sample is used once per epoch, so that usage counts never differ by more than one."""
    from tests.chaos.framework_replica import PARTS, SAMPLES

    committed: dict[int, int] = {}
    tried = defaultdict(list)
    for name, events in history.items():
        for event in events:
            if event["event"] == "step":
                committed[event["step"]] = max(event["quorum"], committed.get(event["step"], 0))
            elif event["event"] == "try":
                tried[event["step"] + 1, event["quorum"], name].append(event["samples"])
    uses: Counter[int] = Counter(dict.fromkeys(range(SAMPLES), 0))
    for step in range(1, max(committed)):
        for name in history:
            for batch in tried[step, committed[step], name][-PARTS:]:
                uses.update(batch)
        assert max(uses.values()) - min(uses.values()) <= 1, f"after step {step}"
    assert min(uses.values()) > 1
    print(len(committed), "steps,", min(uses.values()), "epochs")


def check_checkpoints(framework: str, directory: Path, history: EventsByReplica) -> None:
    """Check that the scheduled checkpoints exist and load, and that the last has the replicas' weights."""
    from tests.chaos.framework_replica import CHECKPOINT_EVERY_STEPS

    found = checkpoints(framework, directory / "faulty")
    due = range(
        CHECKPOINT_EVERY_STEPS, max(event["step"] for event in steps(history)), CHECKPOINT_EVERY_STEPS
    )
    if framework != "loop":  # the plain loop may miss a checkpoint when a fault occurs
        assert {*due} <= {*found}
    last = max(found)
    with (
        Lighthouse("--port=0").listening() as lighthouse,
        Replicas(framework, directory / "resumed", lighthouse, RESUME=found[last], STEPS=last + 2) as job,
    ):
        job.start("0")
        job.until_exited("0")
        assert job.running["0"].returncode == 0, job.logs()
    begin, *events = job.history["0"]
    assert begin["step"] == last
    assert begin["weights"] in {event["weights"] for event in steps(history) if event["step"] == last}
    assert [event["step"] for event in events if event["event"] == "step"] == [last + 1, last + 2]


def checkpoints(framework: str, directory: Path) -> dict[int, Path]:
    """Load all checkpoints, and return their paths by step."""
    import torch

    if framework == "transformers":
        from transformers import GPT2LMHeadModel

        found = {
            path.parent: json.loads(path.read_text()) for path in directory.glob("*/procguard_state.json")
        }
        assert all(GPT2LMHeadModel.from_pretrained(path) for path in found)
    else:
        paths = [*directory.glob("*.ckpt"), *directory.glob("*.pt")]
        state = "procguard" if framework == "lightning" else "manager"
        found = {path: torch.load(path, weights_only=False)[state] for path in paths}
    return {state["step"]: path for path, state in found.items()}


def losses(history: EventsByReplica) -> dict[int, float]:
    """Return the loss over the whole dataset, keyed by committed batches // LOSS_EVERY_BATCHES."""
    from tests.chaos.framework_replica import LOSS_EVERY_BATCHES

    return {
        event["batches"] // LOSS_EVERY_BATCHES: event["loss"] for event in steps(history) if "loss" in event
    }


def check_losses(framework: str, directory: Path, history: EventsByReplica) -> None:
    """Check that the mean loss is no worse than in three equally long fault-free runs, allowing for noise."""
    disturbed, undisturbed = losses(history), []
    as_many = max(event["batches"] for event in steps(history)) // REPLICAS
    for seed in UNDISTURBED_SEEDS:
        with (
            Lighthouse("--port=0", f"--min-replicas={REPLICAS}").listening() as lighthouse,
            Replicas(framework, directory / str(seed), lighthouse, SEED=seed, STEPS=as_many) as job,
        ):
            for name in map(str, range(REPLICAS)):
                job.start(name)
            job.until_exited(*job.running)
            assert [replica.returncode for replica in job.running.values()] == [0] * REPLICAS, job.logs()
        undisturbed.append(losses(job.history))
    common = sorted({*disturbed}.intersection(*undisturbed))
    print("disturbed  ", [round(disturbed[at], 3) for at in common])
    for each in undisturbed:
        print("undisturbed", [round(each[at], 3) for at in common])
    averages = [mean(each[at] for at in common) for each in undisturbed]
    noise = max(averages) - min(averages)
    assert mean(disturbed[at] for at in common) <= max(averages) + noise
