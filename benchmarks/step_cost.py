"""The CPU cost of a step with ``prepare()`` and ``checkpoint_dir``, compared with PyTorch and torchft.

The layers are tiny, so the differences are Python and coordination. Each library runs under its own launcher,
and they take turns, so background load affects them equally.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import fmean
from typing import IO

import click

from benchmarks.managers import PROCGUARD, TORCHFT
from benchmarks.report import Case, Report, Target, median, new_report
from benchmarks.torchft_coordination import IS_INSTALLED, torchft_lighthouse

DDP, PLAIN = "DDP", "plain PyTorch"
FEW, MANY = 8, 300
WARM_UP_STEPS, STEPS_PER_TURN = 100, 25
TIME_RATIO_MAX, EXTRA_MS_MAX = 1.10, 1.0
TIMEOUT_S = 120


def launcher(kind: str, processes: int) -> list[str]:
    if kind == PROCGUARD:
        return ["-m", "procguard.agent", *(["--replicas", str(processes)] if processes > 1 else [])]
    return [] if kind == PLAIN else ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


@contextmanager
def job(kind: str, tensors: int, processes: int) -> Iterator[list[IO[str]]]:
    """Start one library's processes, and yield a connection to each."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        address = stack.enter_context(torchft_lighthouse()).address if kind == TORCHFT else "none"
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        server.settimeout(TIMEOUT_S)
        arguments = map(str, (kind, tensors, processes, server.getsockname()[1], address))
        process = subprocess.Popen(
            [sys.executable, *launcher(kind, processes), "-m", "benchmarks.step_cost_rank", *arguments],
            cwd=directory,
            env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "OMP_NUM_THREADS": "1"},
            stdout=stack.enter_context((directory / "output").open("w")),
            stderr=subprocess.STDOUT,
        )
        stack.callback(process.wait, TIMEOUT_S)
        try:
            connections = [stack.enter_context(server.accept()[0]) for _ in range(processes)]
            yield [stack.enter_context(each.makefile("rw")) for each in connections]
        except BaseException:
            process.terminate()
            click.echo((directory / "output").read_text(), err=True)
            raise


def train(ranks: Sequence[IO[str]], steps: int) -> list[float]:
    for rank in ranks:
        rank.write(f"{steps}\n")
        rank.flush()
    return [time_ms for rank in ranks for time_ms in json.loads(rank.readline())]


def step_times_ms(kinds: Sequence[str], tensors: int, processes: int, turns: int) -> dict[str, list[float]]:
    times_ms: dict[str, list[float]] = {kind: [] for kind in kinds}
    with ExitStack() as stack:
        jobs = {kind: stack.enter_context(job(kind, tensors, processes)) for kind in kinds}
        for ranks in jobs.values():
            train(ranks, WARM_UP_STEPS)
        for _ in range(turns):
            for kind, ranks in jobs.items():
                times_ms[kind] += train(ranks, STEPS_PER_TURN)
    return times_ms


def measure(report: Report, tensors: int, processes: int, turns: int) -> dict[str, float]:
    """Return each library's median step time in milliseconds."""
    peers = [PLAIN] if processes == 1 else [DDP, TORCHFT] if IS_INSTALLED else [DDP]
    times_ms = step_times_ms([*peers, PROCGUARD], tensors, processes, turns)
    for kind, each in times_ms.items():
        name = f"{tensors} tensors, {kind}" if processes > 1 else f"alone, {kind}"
        report.cases.append(Case.of(name, processes, each, f"mean {fmean(each):.1f}"))
    return {kind: median(each) for kind, each in times_ms.items()}


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--turns", default=24, show_default=True, help=f"Turns of {STEPS_PER_TURN} steps per library.")
def main(*, as_json: bool, turns: int) -> None:
    """Compare the cost of a step with DDP, torchft and plain PyTorch."""
    report = new_report("step_cost")
    many, few, alone = (measure(report, *each, turns) for each in ((MANY, 2), (FEW, 2), (MANY, 1)))
    for peer, bound, step_ms in (
        (DDP, TIME_RATIO_MAX, many),
        (TORCHFT, 1, many),
        (PLAIN, TIME_RATIO_MAX, alone),
    ):
        if peer in step_ms:
            name = f"median step time relative to {peer} with {MANY} tensors"
            report.targets.append(Target.at_most(name, bound, step_ms[PROCGUARD] / step_ms[peer]))
    name = f"median step time in ms beyond DDP's with {FEW} tensors"
    report.targets.append(Target.at_most(name, EXTRA_MS_MAX, few[PROCGUARD] - few[DDP]))
    report.show(as_json)


if __name__ == "__main__":
    main()
