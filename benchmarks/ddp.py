"""Step time and memory of data-parallel training with ProcGuard, PyTorch's DDP and torchft.

Two ranks run over Gloo, each with one thread and one core. The libraries take turns of a few steps, so
background load affects them equally. The time targets are ratios between libraries.
"""

from __future__ import annotations

import importlib.util
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import click

from benchmarks.fleet import HelperProcess, HelperProcesses, lighthouse
from benchmarks.report import Case, Report, Target, median, new_report
from benchmarks.torchft_coordination import torchft_lighthouse

SIZES_MIB = (25, 100, 400)
STEPS_PER_TURN = 5
WARM_UP_STEPS = 5
TIME_RATIO_MAX = 1.05
EXTRA_GRADIENT_COPIES = 1.1


class Pair:
    """The two rank processes of one library, each started as ``python -m module arguments RANK``."""

    def __init__(self, helpers: HelperProcesses, kind: str, module: str, *arguments: str) -> None:
        self.kind = kind
        self._ranks: list[HelperProcess] = [helpers.start(module, *arguments, str(rank)) for rank in (0, 1)]
        self.times_ms: list[float] = []
        self.rss_mib: list[float] = []

    def train(self, steps: int) -> dict[str, Any]:
        """Train on both ranks, and return rank 0's measurements."""
        for rank in self._ranks:
            rank.send(f'{{"steps": {steps}}}')
        measured, _ = [rank.receive() for rank in self._ranks]
        self.times_ms += measured["times_ms"]
        self.rss_mib.append(measured["rss_mib"])
        return measured


def start_libraries(stack: ExitStack, kinds: Sequence[str], mib: int) -> list[Pair]:
    """Start two ranks for each library."""
    helpers = stack.enter_context(HelperProcesses())
    addresses = {"torch": f"{stack.enter_context(tempfile.TemporaryDirectory())}/store"}
    if "torchft" in kinds:
        addresses["torchft"] = stack.enter_context(torchft_lighthouse()).address
    addresses["procguard"] = stack.enter_context(lighthouse("--min-replicas", "2"))
    return [Pair(helpers, kind, "benchmarks.ddp_rank", kind, addresses[kind], str(mib)) for kind in kinds]


def measure(report: Report, kinds: Sequence[str], mib: int, turns: int) -> None:
    """Measure all libraries with one gradient size."""
    with ExitStack() as stack:
        pairs = start_libraries(stack, kinds, mib)
        for pair in pairs:
            pair.train(WARM_UP_STEPS)
            pair.times_ms.clear()
        for _ in range(turns):
            for pair in pairs:
                pair.train(STEPS_PER_TURN)
    for pair in pairs:
        report.cases.append(Case.of(f"step, {mib} MiB, {pair.kind}", 2, pair.times_ms))
    for pair in pairs:
        report.cases.append(Case.of(f"memory, {mib} MiB, {pair.kind}", 2, pair.rss_mib, unit="MiB RSS"))
    by_kind = {pair.kind: pair for pair in pairs}
    ours = by_kind.pop("procguard")
    for kind, other in by_kind.items():
        bound = TIME_RATIO_MAX if kind == "torch" else 1.0
        ratio = median(ours.times_ms) / median(other.times_ms)
        library = "DDP" if kind == "torch" else kind
        report.targets.append(
            Target.at_most(
                f"median step time relative to {library} with {mib} MiB of gradients", bound, ratio
            )
        )
    if "torch" in by_kind:
        limit_mib = max(by_kind["torch"].rss_mib) + EXTRA_GRADIENT_COPIES * mib
        report.targets.append(
            Target.at_most(f"memory in MiB with {mib} MiB of gradients", round(limit_mib), max(ours.rss_mib))
        )


def soak(report: Report, steps: int, mib: int) -> None:
    """Check that memory stays flat after the first quarter of the steps, which fills the allocator's pools.

    It may grow once by the size of the gradients, because autograd allocates new ones in each step and the
    heap may keep room for more than one copy.
    """
    with ExitStack() as stack:
        (ours,) = start_libraries(stack, ["procguard"], mib)
        while len(ours.times_ms) < steps:
            ours.train(steps // 20)
    report.cases.append(Case.of(f"memory, {steps} steps of {mib} MiB", 2, ours.rss_mib, unit="MiB RSS"))
    grown_mib = max(ours.rss_mib) - ours.rss_mib[len(ours.rss_mib) // 4]
    report.targets.append(Target.at_most(f"memory growth in MiB over {steps} steps", mib, grown_mib))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--mib", "sizes_mib", type=int, multiple=True, default=SIZES_MIB, show_default=True)
@click.option("--turns", default=8, show_default=True, help=f"Turns of {STEPS_PER_TURN} steps per library.")
@click.option(
    "--beside",
    "peers",
    type=click.Choice(["torch", "torchft"]),
    multiple=True,
    default=["torch", "torchft"],
    help="Library to compare with; may be repeated.",
)
@click.option("--soak", "soak_steps", default=0, help="Only check memory growth, over this many steps.")
def main(
    *, as_json: bool, sizes_mib: Sequence[int], turns: int, peers: Sequence[str], soak_steps: int
) -> None:
    """Compare the time and memory of a data-parallel step with PyTorch's DDP and torchft."""
    report = new_report("ddp")
    kinds = [*(peer for peer in peers if importlib.util.find_spec(peer)), "procguard"]
    for mib in sizes_mib:
        if soak_steps:
            soak(report, soak_steps, mib)
        else:
            measure(report, kinds, mib, turns)
    report.show(as_json)


if __name__ == "__main__":
    main()
