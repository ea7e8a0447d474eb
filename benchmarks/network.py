"""Step time, traffic and healing of two replicas of two ranks, over a link that is as slow as backward.

Each replica has its own network namespace. PyTorch's DDP and HSDP, torchft and ProcGuard run over the same
link and take turns. All use Gloo, so the ratios do not predict NCCL. Needs root and iproute2.
"""

from __future__ import annotations

import os
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from typing import Any

import click

from benchmarks import network_link
from benchmarks.forked import CONTEXT, Forked
from benchmarks.network_link import ADDRESSES, Link
from benchmarks.network_rank import (
    LIGHTHOUSE_PORT,
    NODES,
    RANKS,
    TORCHFT_LIGHTHOUSE,
    Setup,
    gradient_bytes,
    serve,
)
from benchmarks.report import Case, Report, Target, median, new_report
from benchmarks.torchft_server import compiled_part

PROCESSES = NODES * RANKS
WARMUP_STEPS, STEPS_PER_TURN = 3, 2
STATE_COPIES = 3
"""The weights and AdamW's two moments."""
TIME_RATIO, GRADIENT_COPIES, STALL_RATIO, LOSS_DIFFERENCE_PPM = 0.85, 1.05, 1.2, 100.0
COMPILED_TIME_RATIO = 1.05
MODES = ("plain", "fsdp", "compiled")


class Job:
    """The four ranks of one library."""

    def __init__(self, setup: Setup, link: Link, processes: Forked) -> None:
        self._link, self._processes = link, processes
        self._ranks = []
        for index in range(PROCESSES):
            ours, theirs = CONTEXT.Pipe()
            processes.start(serve, setup, link, index, theirs)
            self._ranks.append(ours)
        self.step_s: list[float] = []
        self.sent_bytes: list[float] = []
        """Per step, in the busier direction."""
        self.loss = 0.0

    def train(self, steps: int, *, falls_behind: bool = False) -> tuple[dict[str, Any], int]:
        """Return rank 0's result, and the bytes sent in the busier direction."""
        before = self._link.sent_bytes()
        for rank in self._ranks:
            rank.send((steps, falls_behind))
        for rank in self._ranks:
            self._processes.wait(partial(rank.poll, 1))
        results = [rank.recv() for rank in self._ranks]
        return results[0], max(new - old for new, old in zip(self._link.sent_bytes(), before, strict=True))

    def take_turn(self) -> None:
        result, sent = self.train(STEPS_PER_TURN)
        self.step_s += result["step_s"]
        self.sent_bytes.append(sent / STEPS_PER_TURN)
        self.loss = result["loss"]


def run_lighthouse(link: Link, directory: str) -> None:
    link.enter(0)
    os.dup2(log := os.open(f"{directory}/lighthouse.log", os.O_WRONLY | os.O_CREAT), 1)
    os.dup2(log, 2)
    flags = ["--bind", ADDRESSES[0], "--port", str(LIGHTHOUSE_PORT), "--insecure", "--state-dir", directory]
    os.execv(sys.executable, [sys.executable, "-m", "procguard.lighthouse.cli", *flags])


def run_torchft_lighthouse(link: Link) -> None:
    link.enter(0)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    server = compiled_part().LighthouseServer(TORCHFT_LIGHTHOUSE, NODES)
    threading.Event().wait()
    server.shutdown()


def backward_times(setup: Setup, link: Link) -> list[float]:
    """Time the backward pass without traffic between the replicas, while all ranks compete for the cores."""
    with Forked() as processes:
        job = Job(setup._replace(library="none"), link, processes)
        job.train(1)
        times: list[float] = job.train(5)[0]["backward_s"]
    return times


def measure(
    report: Report, setup: Setup, link: Link, rate: float, libraries: Sequence[str], turns: int
) -> None:
    """Compare the libraries in one mode, and then heal one of ProcGuard's replicas."""
    mode, size = setup.mode, gradient_bytes(setup.mib)
    with Forked() as processes:
        if "torchft" in libraries:
            processes.start(run_torchft_lighthouse, link)
        jobs = {}
        for library in libraries:
            jobs[library] = Job(setup._replace(library=library), link, processes)
            jobs[library].train(WARMUP_STEPS)
        for _ in range(turns):
            for job in jobs.values():
                job.take_turn()
        ours, theirs = jobs["procguard"], jobs["torch"]
        healing, sent = ours.train(STEPS_PER_TURN, falls_behind=True)
    for library, job in jobs.items():
        copies = [each / size for each in job.sent_bytes]
        report.cases.append(
            Case.of(f"step, {mode}, {library}", PROCESSES, [each * 1000 for each in job.step_s])
        )
        report.cases.append(Case.of(f"traffic, {mode}, {library}", PROCESSES, copies, unit="copies"))
    stall_s = sum(healing["step_s"]) - STEPS_PER_TURN * median(ours.step_s)
    healed_copies = (sent - STEPS_PER_TURN * median(ours.sent_bytes)) / (STATE_COPIES * size)
    report.cases.append(Case.of(f"heal stall, {mode}", PROCESSES, [max(0, stall_s) * 1000]))
    report.cases.append(Case.of(f"heal traffic, {mode}", PROCESSES, [healed_copies], unit="copies"))
    difference_ppm = abs(ours.loss / theirs.loss - 1) * 1e6
    report.targets += [
        Target.at_most(
            f"{mode}: step time relative to PyTorch",
            COMPILED_TIME_RATIO if mode == "compiled" else TIME_RATIO,
            median(ours.step_s) / median(theirs.step_s),
        ),
        Target.at_most(
            f"{mode}: gradient copies per direction", GRADIENT_COPIES, median(ours.sent_bytes) / size
        ),
        Target.at_most(
            f"{mode}: heal stall relative to the transfer time",
            STALL_RATIO,
            stall_s * rate / (STATE_COPIES * size),
        ),
        Target.at_most(f"{mode}: loss difference from PyTorch (ppm)", LOSS_DIFFERENCE_PPM, difference_ppm),
    ]


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--mode", "modes", type=click.Choice(MODES), multiple=True, help="Default: all.")
@click.option("--mib", type=click.IntRange(4), default=48, show_default=True, help="Size of the gradients.")
@click.option("--batch", type=click.IntRange(1), default=512, show_default=True, help="Samples per rank.")
@click.option("--mbit", type=click.FloatRange(1), help="Link rate. Default: the gradients per backward pass.")
@click.option(
    "--turns", type=click.IntRange(1), default=5, show_default=True, help="Turns of two steps per job."
)
@click.option("--torchft/--no-torchft", default=True, help="Also run torchft, if it is installed.")
def main(
    *,
    as_json: bool,
    modes: Sequence[str],
    mib: int,
    batch: int,
    mbit: float | None,
    turns: int,
    torchft: bool,
) -> None:
    """Compare ProcGuard with PyTorch and torchft over a slow link."""
    if not network_link.is_available():
        raise click.ClickException("this benchmark creates network namespaces; run it as root, with iproute2")
    libraries = ["torch", *(["torchft"] if torchft and find_spec("torchft") else []), "procguard"]
    report = new_report("network")
    with ExitStack() as stack:
        directory, link = stack.enter_context(tempfile.TemporaryDirectory()), Link(stack)
        stack.enter_context(Forked()).start(run_lighthouse, link, directory)
        for mode in modes or MODES:
            setup = Setup("none", mode, mib, batch, directory)
            backward_s = backward_times(setup, link)
            rate = mbit * 1e6 / 8 if mbit else gradient_bytes(mib) / median(backward_s)
            link.limit(rate)
            report.cases.append(Case.of(f"backward, {mode}", PROCESSES, [each * 1000 for each in backward_s]))
            report.cases.append(Case.of(f"link, {mode}", PROCESSES, [rate * 8 / 1e6], unit="Mbit/s"))
            measure(
                report, setup, link, rate, ["torch", "procguard"] if mode == "compiled" else libraries, turns
            )
    report.show(as_json)


if __name__ == "__main__":
    main()
