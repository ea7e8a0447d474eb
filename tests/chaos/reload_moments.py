"""Kill and restart the guard (process supervisor) at a seeded random time during a config reload.

    python -m tests.chaos.reload_moments --moments 50
    python -m tests.chaos.reload_moments --seed 17 --reload-s 0.51

The new config has added, removed, changed and unchanged workers, and a renamed one that keeps its task. Stops
and starts are slowed down, so that the kill can hit each of them. Every worker holds file locks on its name
and its tasks, which detect duplicates. At the end, exactly the configured workers must run with their new
settings, the unchanged worker must keep its process, and a graceful stop must leave no process behind.
"""

from __future__ import annotations

import json
import random
import signal
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import click

from procguard.errors import ProcGuardError
from tests.chaos.guard_moments import WORKER_SCRIPT
from tests.cli.guards import Guard, environ_of, python, worker
from tests.harness.waiting import lines

STOP_S = 0.1
OVERSHOOT = 1.1
"""The latest kill time, as a multiple of the reload duration. Some kills thus come after the reload."""
SECTIONS = {
    "communication": {"adapter_type": "tests.chaos.guard_moments:SlowAdapter", "adapter_config": {}},
    "monitoring": {"zombie_detection": False},
}


class Schedule(NamedTuple):
    """The fault schedule for one seed."""

    delays_s: tuple[float, ...]
    """The delay before each guard kill. The first starts at the reload, the rest at a guard restart."""
    edited: bool
    """Whether the configuration file changes again before the next guard starts."""


def schedule_of(seed: int, reload_s: float, moments: int = 20) -> Schedule:
    """Return a seed's schedule of one to three guard kills. The first kill time varies with the seed."""
    rng = random.Random(seed)
    first = (seed % moments + rng.random()) / moments * reload_s * OVERSHOOT
    more = [rng.uniform(0, 2 * reload_s) for _ in range(rng.choice((0, 0, 1, 2)))]
    return Schedule((first, *more), rng.random() < 0.3)


def entry(directory: Path, name: str, version: int, **keys: Any) -> dict[str, Any]:
    """Return the config of a worker that also locks its own name, as an extra task."""
    tasks = [f"is-{name}", *keys.pop("tasks", [])]
    env = {"NAME": name, "VERSION": str(version)}
    return worker(name, [*python(WORKER_SCRIPT), str(directory), str(STOP_S)], tasks=tasks, env=env, **keys)


def first_file(directory: Path) -> list[dict[str, Any]]:
    return [
        entry(directory, "same", 1),
        entry(directory, "base", 1),
        entry(directory, "changed", 1, depends_on=["base"]),
        entry(directory, "gone", 1, depends_on=["changed"]),
        entry(directory, "old-name", 1, tasks=["moves"]),
    ]


def second_file(directory: Path, version: int = 2) -> list[dict[str, Any]]:
    return [
        entry(directory, "same", 1),
        entry(directory, "base", version),
        entry(directory, "changed", version, depends_on=["base"]),
        entry(directory, "new", version, depends_on=["changed"]),
        entry(directory, "new-name", version, tasks=["moves"]),
    ]


def begin(guard: Guard) -> tuple[int, threading.Thread]:
    """Start the guard and a reload. Return the unchanged worker's PID and the requesting thread."""
    guard.start()
    pids = guard.until_running()
    guard.until(lambda: len(lines(guard.folder / "journal")) == len(pids), "all workers have started")
    guard.write(second_file(guard.folder), **SECTIONS)

    def ask() -> None:
        with suppress(ProcGuardError):  # the guard is killed during the request
            guard.ask("reload")

    asking = threading.Thread(target=ask)
    asking.start()
    guard.until(lambda: guard.state()["reloading"], "the reload has begun")
    return pids["same"], asking


def reload_length(directory: Path) -> float:
    """Measure the duration of a reload on this machine, in seconds."""
    with Guard(directory, first_file(directory), **SECTIONS) as guard:
        _, asking = begin(guard)
        began = time.monotonic()
        asking.join()
        return time.monotonic() - began


def run_schedule(directory: Path, schedule: Schedule) -> None:
    """Run the schedule, and raise ``AssertionError`` if an invariant is violated."""
    with Guard(directory, first_file(directory), **SECTIONS) as guard:
        same, asking = begin(guard)
        wanted = second_file(directory)
        for delay_s in schedule.delays_s:
            time.sleep(delay_s)
            guard.kill()
            asking.join()
            if schedule.edited and guard.state()["reloading"]:
                wanted = second_file(directory, version=3)
                guard.write(wanted, **SECTIONS)
            guard.start()
        guard.until(lambda: _runs(guard, wanted), "exactly the configured workers run")
        assert guard.pids()["same"] == same, f"the unchanged worker was restarted\n{guard.diagnostics()}"
        strays = guard.processes() - {guard.pid, *guard.pids().values()}
        assert not strays, f"{strays} are running but unknown to the guard\n{guard.diagnostics()}"
        assert guard.state()["chains_count"] == 0, f"the reload triggered a recovery\n{guard.diagnostics()}"
        assert guard.stop() == 0, guard.diagnostics()
        journal = [json.loads(line) for line in lines(directory / "journal")]
        assert all(alone for *_, alone in journal), f"a worker ran twice: {journal}\n{guard.diagnostics()}"


def _runs(guard: Guard, wanted: list[dict[str, Any]]) -> bool:
    """Return whether exactly the wanted workers run with their settings, and no reload is in progress."""
    snapshot = guard.snapshot()
    if snapshot is None or guard.state()["reloading"]:
        return False
    running = {one["worker_id"]: one["pid"] for one in snapshot["workers"] if one["state"] == "running"}
    if running.keys() != {one["worker_id"] for one in wanted} or len(snapshot["workers"]) != len(wanted):
        return False
    try:
        environs = {name: environ_of(pid) for name, pid in running.items()}
        held = {task for environ in environs.values() for task in json.loads(environ["PROCGUARD_TASKS"])}
    except (OSError, KeyError):  # the worker just exited or is in the middle of exec
        return False
    return "moves" in held and all(
        environs[one["worker_id"]]["VERSION"] == one["env"]["VERSION"] for one in wanted
    )


def command_of(seed: int, reload_s: float) -> str:
    """Return the command that reproduces this run."""
    return f"python -m tests.chaos.reload_moments --seed {seed} --reload-s {reload_s:.4f}"


def run_seed(directory: Path, seed: int, reload_s: float) -> None:
    """Run one seed. On failure, raise ``AssertionError`` with the command that reproduces it."""
    schedule = schedule_of(seed, reload_s)
    try:
        run_schedule(directory, schedule)
    except AssertionError as error:
        raise AssertionError(f"{command_of(seed, reload_s)}\n{schedule}\n{error}") from None


@click.command()
@click.option("--moments", default=1, show_default=True, help="Number of seeds, from --seed.")
@click.option("--seed", default=0, show_default=True)
@click.option("--reload-s", type=float, help="Duration of a reload. Default: measure it.")
def main(moments: int, seed: int, reload_s: float | None) -> None:
    """Kill a guard during reloads, and check that each configured worker runs exactly once."""
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # leave no guard behind
    with tempfile.TemporaryDirectory(prefix="pg-") as directory:
        length_s = reload_s or reload_length(Path(directory))
    click.echo(f"a reload takes {length_s:.3f} s")
    failed = 0
    for each in range(seed, seed + moments):
        with tempfile.TemporaryDirectory(prefix="pg-") as directory:
            try:
                run_seed(Path(directory), each, length_s)
            except AssertionError as error:
                failed += 1
                click.echo(str(error))
    click.echo(f"{failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
