"""Cost of ``on_nonfinite="exclude"`` in a step with 100 MiB of gradients and little compute.

Each of two processes trains two equal models in alternating steps, one with the check and one without.
"""

from __future__ import annotations

import json
import tempfile
import time
from pathlib import Path

import click
import torch

from benchmarks.ddp_rank import BATCH, WIDTH, configure_allocator, keep_to_a_core
from benchmarks.fleet import lighthouse
from benchmarks.forked import Forked
from benchmarks.report import Case, Target, median, new_report
from procguard.adapters.torch import prepare

POLICIES = ("ignore", "exclude")
REPLICAS, WARMUP_STEPS = 2, 3
TIME_RATIO = 1.02


def train(replica: int, address: str, mib: int, steps: int, output: Path) -> None:
    keep_to_a_core(replica)
    configure_allocator()
    torch.set_num_threads(1)
    jobs, inputs = {}, torch.randn(BATCH, WIDTH)
    for policy in POLICIES:
        layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(max(1, (mib << 18) // WIDTH**2))]
        model = torch.nn.Sequential(*layers)
        options = {"lighthouse_addr": address, "job_id": policy, "replica_id": str(replica)}
        sgd = torch.optim.SGD(model.parameters(), 1e-4)
        jobs[policy] = prepare(model, sgd, None, min_replica_size=REPLICAS, on_nonfinite=policy, **options)  # type: ignore[arg-type]
    times: dict[str, list[float]] = {policy: [] for policy in POLICIES}
    for step in range(WARMUP_STEPS + steps):
        for policy in POLICIES[:: 1 if step % 2 else -1]:
            _, prepared, optimizer, _ = jobs[policy]
            began = time.perf_counter()
            optimizer.zero_grad()
            prepared(inputs).square().mean().backward()
            if optimizer.step() and step >= WARMUP_STEPS:
                times[policy].append((time.perf_counter() - began) * 1000)
    if not replica:
        output.write_text(json.dumps(times))
    for manager, *_ in jobs.values():
        manager.shutdown()


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--mib", default=100, show_default=True, help="Size of the gradients.")
@click.option(
    "--steps", type=click.IntRange(5), default=150, show_default=True, help="Timed steps per policy."
)
def main(*, as_json: bool, mib: int, steps: int) -> None:
    """Measure the cost of checking gradients for NaN and infinity."""
    report = new_report("nonfinite")
    with tempfile.TemporaryDirectory() as directory, lighthouse() as address, Forked() as forked:
        output = Path(directory, "times.json")
        for replica in range(REPLICAS):
            forked.start(train, replica, address, mib, steps, output)
        forked.wait()
        times = json.loads(output.read_text())
    report.cases += [Case.of(f"step, {policy}", REPLICAS, times[policy]) for policy in POLICIES]
    ratio = median(times["exclude"]) / median(times["ignore"])
    report.targets.append(Target.at_most(f"{mib} MiB step, exclude over ignore, p50", TIME_RATIO, ratio))
    report.show(as_json)


if __name__ == "__main__":
    main()
