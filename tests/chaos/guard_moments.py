"""Kill and restart the guard (process supervisor) at a seeded random time while it recovers workers.

    python -m tests.chaos.guard_moments --moments 50
    python -m tests.chaos.guard_moments --seed 17 --chain-s 0.51 --no-stop-all --reassign

Stopping, starting and readiness are all slowed down, so that the kill can hit each stage of the recovery
sequence, whose duration is ``--chain-s``. Every worker holds a file lock on each of its tasks, which detects
two live workers with the same task. At the end, every task must be on exactly one live worker, and a graceful
stop must leave no process behind.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click

from procguard.adapters import MockCommunicationAdapter
from tests.cli.guards import Guard, environ_of, python, worker
from tests.harness.waiting import lines

TASKS = {"a": ["t0", "t1"], "b": ["t2"], "c": ["t3", "t4"]}
STOP_S = 0.15
START_S = 0.05
READY_S = 0.1
OVERSHOOT = 1.1
"""The latest kill time, as a multiple of the recovery duration. Some kills thus come after the recovery."""

WORKER_SCRIPT = """
import fcntl, json, os, signal, sys, time
def end(number, frame):
    time.sleep(float(sys.argv[2]))
    os._exit(0)
signal.signal(signal.SIGTERM, end)
os.chdir(sys.argv[1])
tasks = json.loads(os.environ["PROCGUARD_TASKS"])
alone = True
for task in tasks:
    lock = os.open(task, os.O_RDWR | os.O_CREAT)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        alone = False
with open("journal", "a") as journal:
    journal.write(json.dumps([os.environ["NAME"], os.getpid(), time.time(), tasks, alone]) + "\\n")
time.sleep(1000)
"""


class SlowAdapter(MockCommunicationAdapter):
    """Delays each worker start and the readiness check."""

    def environment(self, worker_id: str) -> dict[str, str]:
        time.sleep(START_S)
        return super().environment(worker_id)

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        time.sleep(READY_S)
        return True


class RecoveryOptions(NamedTuple):
    """The recovery options."""

    stop_all: bool
    reassign: bool

    def __str__(self) -> str:
        return f"--{'' if self.stop_all else 'no-'}stop-all --{'' if self.reassign else 'no-'}reassign"


ALL_RULES = [RecoveryOptions(stop_all, reassign) for stop_all in (True, False) for reassign in (True, False)]


class Schedule(NamedTuple):
    """The fault schedule for one seed."""

    victims: tuple[str, ...]
    delays_s: tuple[float, ...]
    """The delay before each guard kill. The first starts at the worker kills, the rest at a guard restart."""


def schedule_of(seed: int, chain_s: float, moments: int = 50) -> Schedule:
    """Return a seed's schedule of one to three guard kills. The first kill time varies with the seed."""
    rng = random.Random(seed)
    victims = rng.sample(sorted(TASKS), rng.choice((1, 1, 2)))
    first = (seed % moments + rng.random()) / moments * chain_s * OVERSHOOT
    more = [rng.uniform(0, 2 * chain_s) for _ in range(rng.choice((0, 0, 1, 2)))]
    return Schedule(tuple(victims), (first, *more))


def make_guard(directory: Path, rules: RecoveryOptions) -> Guard:
    workers = [
        worker(
            name,
            [*python(WORKER_SCRIPT), str(directory), str(STOP_S)],
            tasks=tasks,
            env={"NAME": name},
            max_restarts=100,
        )
        for name, tasks in TASKS.items()
    ]
    recovery = {"stop_all_on_failure": rules.stop_all, "task_reassignment": rules.reassign}
    adapter = {"adapter_type": "tests.chaos.guard_moments:SlowAdapter", "adapter_config": {}}
    return Guard(directory, workers, recovery=recovery, communication=adapter)


def recovery_duration(directory: Path, rules: RecoveryOptions) -> float:
    """Measure the seconds from a worker kill to the end of the recovery on this machine."""
    with make_guard(directory, rules) as guard:
        guard.start()
        pids = guard.until_running(*TASKS)
        guard.until(lambda: len(lines(directory / "journal")) == len(TASKS), "all workers have started")
        os.kill(pids["a"], signal.SIGKILL)
        began = time.monotonic()
        guard.until_recovered()
        return time.monotonic() - began


def run_schedule(directory: Path, rules: RecoveryOptions, schedule: Schedule) -> None:
    """Run the schedule, and raise ``AssertionError`` if an invariant is violated."""
    with make_guard(directory, rules) as guard:
        guard.start()
        pids = guard.until_running(*TASKS)
        guard.until(lambda: len(lines(directory / "journal")) == len(TASKS), "all workers have started")
        for victim in schedule.victims:
            os.kill(pids[victim], signal.SIGKILL)
        for delay_s in schedule.delays_s:
            time.sleep(delay_s)
            guard.kill()
            guard.start()
        guard.until(lambda: _each_task_has_one_worker(guard), "every task is on one live worker")
        strays = guard.processes() - {guard.pid, *guard.pids().values()}
        assert not strays, f"{strays} are running but unknown to the guard\n{guard.diagnostics()}"
        assert guard.stop() == 0, guard.diagnostics()
        journal = [json.loads(line) for line in lines(directory / "journal")]
        assert all(alone for *_, alone in journal), _describe_duplicate(journal, guard)


def _each_task_has_one_worker(guard: Guard) -> bool:
    """Return whether each task is on exactly one running worker, and the guard's snapshot agrees."""
    snapshot = guard.snapshot()
    if snapshot is None or snapshot["recovery"] is not None:
        return False
    running = {w["worker_id"]: w["pid"] for w in snapshot["workers"] if w["state"] == "running"}
    try:
        held = {name: json.loads(environ_of(pid)["PROCGUARD_TASKS"]) for name, pid in running.items()}
    except (OSError, KeyError):  # the worker just exited or is in the middle of exec
        return False
    reported = {w["worker_id"]: w["tasks"] for w in snapshot["workers"]}
    everything = Counter(task for tasks in TASKS.values() for task in tasks)
    known = all(sorted(reported[name]) == sorted(held.get(name, [])) for name in reported)
    return known and Counter(task for tasks in held.values() for task in tasks) == everything


def _describe_duplicate(journal: list[list[object]], guard: Guard) -> str:
    entries = "\n".join(map(str, journal))
    return (
        f"two live workers had the same task (name, pid, at, tasks, alone):\n{entries}\n{guard.diagnostics()}"
    )


def command_of(seed: int, chain_s: float, rules: RecoveryOptions) -> str:
    """Return the command that reproduces this run."""
    return f"python -m tests.chaos.guard_moments --seed {seed} --chain-s {chain_s:.4f} {rules}"


def run_seed(directory: Path, rules: RecoveryOptions, seed: int, chain_s: float) -> None:
    """Run one seed. On failure, raise ``AssertionError`` with the command that reproduces it."""
    schedule = schedule_of(seed, chain_s)
    try:
        run_schedule(directory, rules, schedule)
    except AssertionError as error:
        raise AssertionError(f"{command_of(seed, chain_s, rules)}\n{schedule}\n{error}") from None


@click.command()
@click.option("--moments", default=1, show_default=True, help="Number of seeds, from --seed.")
@click.option("--seed", default=0, show_default=True)
@click.option("--chain-s", type=float, help="Duration of a recovery. Default: measure it.")
@click.option("--stop-all/--no-stop-all", default=None)
@click.option("--reassign/--no-reassign", default=None)
def main(
    moments: int, seed: int, chain_s: float | None, stop_all: bool | None, reassign: bool | None
) -> None:
    """Kill a guard during recoveries, and check that no task is lost or duplicated."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # leave no guard behind
    failed = 0
    for rules in ALL_RULES:
        if stop_all not in (None, rules.stop_all) or reassign not in (None, rules.reassign):
            continue
        with tempfile.TemporaryDirectory(prefix="pg-") as directory:
            length_s = chain_s or recovery_duration(Path(directory), rules)
        click.echo(f"{rules}: a recovery takes {length_s:.3f} s")
        for each in range(seed, seed + moments):
            with tempfile.TemporaryDirectory(prefix="pg-") as directory:
                try:
                    run_seed(Path(directory), rules, each, length_s)
                except AssertionError as error:
                    failed += 1
                    click.echo(str(error))
    click.echo(f"{failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
