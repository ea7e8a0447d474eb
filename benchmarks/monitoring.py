"""Cost of procguard-run's hang monitoring, as a share of the training time.

Wall-clock step times vary by more than the cost, so the target uses CPU time: all that the hook's thread and
the whole agent consume during training. It assumes that all of it delays the step. Step times with
--diagnosis on and off are listed for comparison.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import click

from benchmarks.report import Case, Target, new_report

RANKS = 2
WARM_UP_STEPS = 20
SHARE_MAX = 0.01


def cpu_s(pid: int, threads: list[str] | None = None) -> float:
    """Return the CPU time of a process's threads, at the scheduler's nanosecond resolution."""
    total_ns = 0
    for thread in os.listdir(f"/proc/{pid}/task") if threads is None else threads:
        with suppress(FileNotFoundError):
            total_ns += int(Path(f"/proc/{pid}/task/{thread}/schedstat").read_text().split()[0])
    return total_ns / 1e9


def train(seconds: float) -> None:
    """Run in each worker. Prints its step times and the monitoring's CPU time."""
    pid = os.getpid()
    hook_threads = [thread for thread in os.listdir("/proc/self/task") if int(thread) != pid]
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    layers = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(4)))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)

    def step() -> float:
        began_at = time.perf_counter()
        optimizer.zero_grad()
        model(torch.ones(64, 256)).square().mean().backward()
        optimizer.step()
        return time.perf_counter() - began_at

    warm_up_s = sum(step() for _ in range(WARM_UP_STEPS))
    count = torch.tensor(max(1, int(seconds / warm_up_s * WARM_UP_STEPS)))
    dist.broadcast(count, 0)
    before = cpu_s(pid, hook_threads), cpu_s(os.getppid())
    steps_s = [step() for _ in range(int(count))]
    hook_s, agent_s = cpu_s(pid, hook_threads) - before[0], cpu_s(os.getppid()) - before[1]
    if dist.get_rank() == 0:
        print(json.dumps({"steps_s": steps_s, "hook_s": hook_s, "agent_s": agent_s}))
    dist.destroy_process_group()


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--seconds", type=click.FloatRange(1), default=20.0, help="Training time per setting.")
@click.option("--worker", is_flag=True, hidden=True)
def main(as_json: bool, seconds: float, worker: bool) -> None:
    """Measure what hang monitoring costs a small DDP job."""
    if worker:
        train(seconds)
        return
    report = new_report("monitoring")
    for setting in ("off", "on"):
        launcher = ["-m", "procguard.agent", f"--nproc-per-node={RANKS}", f"--diagnosis={setting}"]
        script = ["-m", "benchmarks.monitoring", "--worker", f"--seconds={seconds}"]
        result = json.loads(subprocess.check_output([sys.executable, *launcher, *script]))
        steps_ms = [1000 * step_s for step_s in result["steps_s"]]
        report.cases.append(Case.of(f"step, --diagnosis {setting}", RANKS, steps_ms))
    shares = {part: result[f"{part}_s"] / sum(result["steps_s"]) for part in ("hook", "agent")}
    for part, share in shares.items():
        report.cases.append(
            Case.of(f"CPU time of the {part} per training time", RANKS, [100 * share], unit="%")
        )
    total = RANKS * shares["hook"] + shares["agent"]
    report.targets.append(
        Target.at_most(
            "one node's monitoring CPU time in percent of the training time", 100 * SHARE_MAX, 100 * total
        )
    )
    report.show(as_json)


if __name__ == "__main__":
    main()
