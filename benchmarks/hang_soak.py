"""False hangs on an oversubscribed machine. The job has no fault, so no process may be killed.

Two replicas train with ``checkpoint_dir``. In turn, one rank or all ranks evaluate without declaring a pause,
and the whole job is suspended. To load only one core: ``taskset -c 1 python -m benchmarks.hang_soak``.
"""

from __future__ import annotations

import json
import sys
import time
from itertools import cycle
from typing import Any

import click
import psutil

from benchmarks.loops.descendants import kill_descendants_on_exit
from benchmarks.quickstart_job import REPLICAS, Job, running
from benchmarks.report import Case, Target, new_report
from benchmarks.soak import busy_processes

DISTURBANCES = (("one", 25), ("all", 40), ("suspend", 30), ("one", 8), ("one", 90), ("all", 20), ("all", 20))
"""Which ranks are delayed, and for how many seconds."""
STEPS_AHEAD = 12
BATCH, TOLERANCE = 64, 1e-9
SETUP = """\
import torch
torch.manual_seed(0)
torch.set_default_dtype(torch.float64)
features, targets = torch.randn(4096, 16), torch.randn(4096, 1)
model = torch.nn.Linear(16, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.5)
"""
LOOP = f"""\
from datetime import timedelta
from procguard.adapters.torch import prepare

log("start")
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(features, targets), batch_size=8)
manager, model, optimizer, loader = prepare(
    model, optimizer, loader, global_batch_size={BATCH},
    checkpoint_dir="checkpoints", checkpoint_every=timedelta(seconds=30),
)

def compute(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        sum(range(10_000))

order = {{}}
while order.get("who") != "end" or manager.current_step() < order["step"]:
    optimizer.zero_grad()
    batches = loader.micro_batches()
    compute(0.1)
    for inputs, labels in batches:
        (torch.nn.functional.mse_loss(model(inputs), labels) / len(batches)).backward()
    order = json.load(open("order")) if os.path.exists("order") else {{}}
    if optimizer.step():
        log("commit", step=manager.current_step(), members=manager.num_participants())
        is_chosen = order.get("who") == "all" or (order.get("who") == "one" and REPLICA == RANK == 0)
        if is_chosen and manager.current_step() == order["step"]:
            compute(order["seconds"])
            log("evaluated")
log("final", weights=weights(), saved=manager.checkpoint_status().checkpoint_step)
manager.shutdown()
"""


def reference(steps: int) -> list[float]:
    """Return the weights of one plain PyTorch process."""
    import torch

    made: dict[str, Any] = {}
    dtype = torch.get_default_dtype()
    try:
        exec(SETUP, made)
    finally:
        torch.set_default_dtype(dtype)  # the tests call this in a process that they share
    model, optimizer, features, targets = (
        made[name] for name in ("model", "optimizer", "features", "targets")
    )
    for step in range(steps):
        rows = slice(first := step * BATCH % len(features), first + BATCH)
        optimizer.zero_grad()
        (model(features[rows]) - targets[rows]).square().mean().backward()
        optimizer.step()
    return [value for parameter in model.parameters() for value in parameter.flatten().tolist()]


def await_steps_together(job: Job, processes: int) -> None:
    since = time.time()
    job.wait(
        lambda: sum(each["members"] == REPLICAS for each in job.events("commit", since)) >= 10 * processes,
        "all replicas to train",
    )


def order(job: Job, who: str, seconds: float = 0.0) -> int:
    step: int = max(each["step"] for each in job.events("commit")) + STEPS_AHEAD
    (job.directory / "next").write_text(json.dumps({"who": who, "seconds": seconds, "step": step}))
    (job.directory / "next").replace(job.directory / "order")
    return step


def disturb(job: Job, who: str, seconds: float) -> None:
    if who != "suspend":
        since = time.time()
        order(job, who, seconds)
        job.wait(lambda: job.events("evaluated", since), "the evaluation")
        return
    launcher = psutil.Process(job.launcher.pid)
    processes = [launcher, *launcher.children(recursive=True)]
    for process in processes:
        process.suspend()
    try:
        time.sleep(seconds)
    finally:
        for process in processes:
            process.resume()


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--seconds", default=600.0, help="Duration of the run, from the first steps.")
@click.option("--ranks", default=2, help="Ranks per replica.")
@click.option("--per-core", default=4, help="Busy processes per core, besides the job.")
def main(*, as_json: bool, seconds: float, ranks: int, per_core: int) -> None:
    """Check that hang detection kills nothing in a healthy job. Exits with 1 if a target is missed."""
    report, processes = new_report("hang_soak"), REPLICAS * ranks
    with kill_descendants_on_exit(), running(SETUP + LOOP, ranks) as job:
        await_steps_together(job, processes)
        with busy_processes(per_core) as busy:
            end = time.monotonic() + seconds
            for who, length_s in cycle(DISTURBANCES):
                if time.monotonic() >= end:
                    break
                disturb(job, who, length_s)
                await_steps_together(job, processes)
                left = job.console().count("this replica was left behind")
                click.echo(f"{who}, {length_s} s: left behind {left} times so far", err=True)
            steps = order(job, "end")
            job.finish()
        finals, note = job.events("final"), f"in {seconds:g} s, with {busy} busy processes"
        report.cases.append(Case.of("committed steps", REPLICAS, [steps], note, "steps"))
        report.targets += [
            Target.at_most("the number of restarted processes", 0, len(job.events("start")) - processes),
            Target.at_least("the number of processes that finished", processes, len(finals)),
            Target.at_least(
                "the step of the last periodic checkpoint", 1, max(f["saved"] or 0 for f in finals)
            ),
            Target.at_most(
                "the largest weight error in units of 1e-9", 1, job.error(reference(steps)) / TOLERANCE
            ),
        ]
    report.show(as_json)
    sys.exit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
