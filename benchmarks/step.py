"""The coordination cost of one step: a quorum, an all-reduce that completes immediately, and the commit.

It compares ProcGuard's Manager, torchft's, and torchft's running on ProcGuard. Each replica is a process, and
the jobs take turns, so background load affects them equally. A ProcGuard step with a collective reuses its
quorum. A step without one requests a new quorum, as torchft always does, and is measured too. CPU time is
also reported, because wall time is noisy when many processes share few cores.
"""

from __future__ import annotations

import json
import os
import queue
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import click

from benchmarks.fleet import HelperProcesses
from benchmarks.managers import KINDS, PROCGUARD, TORCHFT, lighthouse_for, new_manager
from benchmarks.member import BlockingGroup
from benchmarks.report import Case, Report, Target, median, new_report
from benchmarks.torchft_server import stderr_silenced
from procguard.client.step.process_group import Work

SIZES = (1, 2)
WARM_UP_STEPS = 100
STEPS_PER_TURN = 100
PAUSE = "rest"
NO_COLLECTIVE = f"{PROCGUARD}, no collective"
TIME_RATIO_MAX = 0.6


class InstantGroup(BlockingGroup):
    """A process group in which every collective completes immediately."""

    def allreduce(self, buffers: Sequence[Any], op: str = "sum", *, in_place: bool = False) -> Work:
        work = super().allreduce(buffers, op, in_place=in_place)
        self.complete()
        return work


class Job:
    """Replicas that use one kind of Manager, and the measurements of the first replica."""

    def __init__(self, stack: ExitStack, kind: str, replicas: int) -> None:
        manager = PROCGUARD if kind == NO_COLLECTIVE else kind
        address = stack.enter_context(lighthouse_for(manager, replicas))
        helpers = stack.enter_context(HelperProcesses())
        self._replicas = [
            helpers.start("benchmarks.step", "--one", kind, f"r{n}", address, str(replicas))
            for n in range(replicas)
        ]
        self.times_ms: list[float] = []
        self.cpu_ms: list[float] = []

    def take_steps(self, count: int) -> None:
        """Time ``count`` steps. Replicas keep stepping until all are done, so that none waits alone."""
        for replica in self._replicas:
            replica.send(str(count))
        measured, *_ = [replica.receive() for replica in self._replicas]
        for replica in self._replicas:
            replica.send(PAUSE)
        self.times_ms += measured["times_ms"]
        self.cpu_ms.append(measured["cpu_ms"])


class Steps(NamedTuple):
    """One replica's measurements in one turn."""

    times_ms: list[float]
    cpu_ms: float
    """The mean CPU time per step, summed over all threads of the trainer."""


def take_steps(manager: Any, buffer: Any, count: int) -> Steps:
    times_ms = []
    cpu_s = time.process_time()
    for _ in range(count):
        start = time.perf_counter()
        manager.start_quorum()
        manager.wait_quorum()
        if buffer is not None:
            manager.allreduce(buffer).wait()
        manager.should_commit()
        times_ms.append((time.perf_counter() - start) * 1000)
    return Steps(times_ms, (time.process_time() - cpu_s) * 1000 / count)


def listen(lines: queue.SimpleQueue[str]) -> None:
    """Queue the lines on stdin, and exit the process when stdin closes."""
    for line in sys.stdin:
        lines.put(line.strip())
    os._exit(0)


def run_replica(kind: str, name: str, address: str, replicas: int) -> None:
    """Run one replica: time the steps that each line requests, then keep stepping until the next line."""
    import torch

    manager_kind, buffer = (PROCGUARD, None) if kind == NO_COLLECTIVE else (kind, torch.zeros(1))
    if manager_kind == PROCGUARD:
        group = InstantGroup()
    else:
        from torchft.process_group import ProcessGroupDummy

        group = ProcessGroupDummy(0, 1)
    with stderr_silenced():
        manager = new_manager(
            manager_kind, group, address, name, replicas, lambda state: None, dict, init_sync=False
        )
        lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        threading.Thread(target=listen, args=(lines,), daemon=True).start()
        while True:
            if (line := lines.get()) != PAUSE:
                print(json.dumps(take_steps(manager, buffer, int(line))._asdict()), flush=True)
                while lines.empty():
                    take_steps(manager, buffer, 1)


def measure(report: Report, kinds: Sequence[str], replicas: int, steps: int) -> None:
    """Measure each kind of Manager, in alternating turns."""
    with ExitStack() as stack:
        jobs = {kind: Job(stack, kind, replicas) for kind in kinds}
        for job in jobs.values():
            job.take_steps(WARM_UP_STEPS)
            job.times_ms.clear()
            job.cpu_ms.clear()
        for _ in range(0, steps, STEPS_PER_TURN):
            for job in jobs.values():
                job.take_steps(min(steps, STEPS_PER_TURN))
    for kind, job in jobs.items():
        note = f"{median(job.cpu_ms):.3f} ms of CPU per step"
        report.cases.append(Case.of(f"step, {kind}", replicas, job.times_ms, note))
    if TORCHFT in jobs:
        ratio = median(jobs[PROCGUARD].times_ms) / median(jobs[TORCHFT].times_ms)
        name = f"median coordination time per step relative to torchft with a quorum of {replicas}"
        report.targets.append(Target.at_most(name, TIME_RATIO_MAX, ratio))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--steps", default=2000, show_default=True, help="Steps per case.")
@click.option("--members", type=int, multiple=True, default=SIZES, show_default=True, help="Replicas.")
@click.option("--alone", is_flag=True, help="Skip torchft.")
@click.option("--one", nargs=4, type=(str, str, str, int), hidden=True)
def main(
    *, as_json: bool, steps: int, members: Sequence[int], alone: bool, one: tuple[str, str, str, int] | None
) -> None:
    """Measure the coordination cost of a step, compared with torchft."""
    if one:
        run_replica(*one)
        return
    report = new_report("step")
    kinds = (PROCGUARD, NO_COLLECTIVE) if alone else (*KINDS, NO_COLLECTIVE)
    for replicas in members:
        measure(report, kinds, replicas, steps)
    report.show(as_json)


if __name__ == "__main__":
    main()
