"""Cost of snapshots compared with PyTorch's save methods, and the time that five kills cost an FSDP2 job.

Each save method runs in its own process, on the same AdamW state. The kills hit one world of two ranks: under
``procguard-run --warm-restart`` with snapshots, and under torchrun with ``async_save`` at several intervals.
A job without kills and checkpoints is the baseline for the lost time and the weights.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import click

from benchmarks.checkpoint_bucket import add_bucket
from benchmarks.report import MEDIAN_SAMPLES, Case, Report, Target, median, new_report
from benchmarks.warm_restart import read_lines

SNAPSHOT, TUNED, DCP = "snapshot", "tuned dcp.async_save", "dcp.save"
FULL, LORA = "snapshot of full fine-tuning", "snapshot of LoRA"
TINY = "snapshot of tiny layers"
METHODS = ("torch.save", DCP, TUNED, SNAPSHOT)
RANKS = 2
DEADLINE_S = 1800
WORKER = Path(__file__).with_name("checkpoint_worker.py")


def measure_saves(method: str, size: int, saves: int) -> dict[str, Any]:
    command = [sys.executable, "-m", "benchmarks.checkpoint_saves", method, str(size), str(saves)]
    output = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=DEADLINE_S).stdout
    samples: dict[str, Any] = json.loads(output)
    return samples


def add_saves(report: Report, megabytes: int, saves: int) -> None:
    results = {method: measure_saves(method, megabytes, saves) for method in METHODS}
    for method, result in results.items():
        report.cases += [Case.of(f"{method}: {name}", 1, each) for name, each in result["ms"].items()]
        report.cases.append(Case.of(f"{method}: added memory", 1, [result["memory"]], unit="x the state"))
    ours, tenth = results[SNAPSHOT]["ms"], measure_saves(SNAPSHOT, megabytes // 10, saves)["ms"]
    report.cases.append(Case.of("snapshot of a tenth of the state: CPU time", 1, tenth["CPU time"]))
    tuned, load = results[TUNED]["ms"], results[DCP]["ms"]["restore"]
    for name, limit, own, other in (
        ("blocked time relative to async_save", 1.0, ours["blocked"], tuned["blocked"]),
        ("CPU time relative to async_save", 0.15, ours["CPU time"], tuned["CPU time"]),
        ("restore time relative to dcp.load", 0.6, ours["restore"], load),
        ("snapshot CPU time relative to a state one tenth the size", 12, ours["CPU time"], tenth["CPU time"]),
    ):
        report.targets.append(Target.at_most(name, limit, median(own) / median(other)))
    report.targets.append(
        Target.at_most("added memory relative to the state size", 2.1, results[SNAPSHOT]["memory"])
    )


def add_lora(report: Report, megabytes: int, saves: int) -> None:
    """Compare training all weights of a model with training a rank-8 adapter on each of its layers."""
    cpu = {method: measure_saves(method, megabytes, saves)["ms"]["CPU time"] for method in (FULL, LORA)}
    report.cases += [Case.of(f"{method}: CPU time", 1, each) for method, each in cpu.items()]
    ratio = median(cpu[LORA]) / median(cpu[FULL])
    report.targets.append(Target.at_most("CPU time of a LoRA snapshot relative to a full one", 0.1, ratio))


def run_job(launcher: list[str], method: str, steps: int, kills: list[int]) -> tuple[float, str]:
    """Return the seconds from the first step to the last, and a checksum of the final weights."""
    with tempfile.TemporaryDirectory() as name:
        options = ["--standalone", f"--nproc-per-node={RANKS}", f"--max-restarts={len(kills)}"]
        script = [str(WORKER), method, str(steps), *map(str, kills)]
        ran = subprocess.run(
            [sys.executable, "-m", *launcher, *options, *script],
            cwd=name,
            env=os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"},  # avoids stale store addresses
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )
        if ran.returncode:
            raise click.ClickException(f"{launcher[0]} failed:\n{ran.stderr[-4000:]}")
        first, *_, last = read_lines(Path(name), "journal.jsonl")
        return last["at"] - first["at"], last["weights"]


def add_kills(report: Report, kills: int, spacing: int, intervals: tuple[int, ...]) -> None:
    steps, torchrun = (kills + 1) * spacing, ["torch.distributed.run"]
    at = [spacing * (each + 1) + 7 * each % (spacing // 2) for each in range(kills)]  # at varying phases
    baseline_s, weights = run_job(torchrun, "none", steps, [])
    jobs = {f"torchrun, async_save every {each} steps": (torchrun, str(each)) for each in intervals}
    jobs["procguard-run with snapshots"] = ["procguard.agent", "--warm-restart"], SNAPSHOT
    lost, differing = [], 0
    for name, (launcher, method) in jobs.items():
        seconds, final = run_job(launcher, method, steps, at)
        lost.append(seconds - baseline_s)
        differing += final != weights
        note = f"{kills} kills in {baseline_s:.0f} s of training"
        report.cases.append(Case.of(f"{name}: lost time", RANKS, lost[-1:], note, unit="s"))
    if min(lost) <= 0:
        raise click.ClickException("a job with kills was faster than the baseline; use an idle machine")
    report.targets.append(Target.at_most("lost time relative to torchrun", 0.15, lost[-1] / min(lost[:-1])))
    report.targets.append(
        Target.at_most("the number of jobs whose weights differ from an uninterrupted run", 0, differing)
    )


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--megabytes", type=click.IntRange(100), default=1000, help="Size of the AdamW state.")
@click.option("--saves", type=click.IntRange(0), default=MEDIAN_SAMPLES, help="Samples per method; 0 skips.")
@click.option("--lora-saves", type=click.IntRange(0), help="Samples for LoRA; 0 skips. Default: --saves.")
@click.option("--uploads", type=click.IntRange(0), help="Samples for MinIO; 0 skips. Default: --saves.")
@click.option("--kills", type=click.IntRange(0), default=5, help="Kills per job; 0 skips the jobs.")
@click.option("--spacing", type=click.IntRange(4), default=50, help="Steps between kills.")
@click.option("--interval", "intervals", type=click.IntRange(1), multiple=True, default=(2, 5, 15))
def main(
    as_json: bool,
    megabytes: int,
    saves: int,
    lora_saves: int | None,
    uploads: int | None,
    kills: int,
    spacing: int,
    intervals: tuple[int, ...],
) -> None:
    """Compare built-in checkpoints with torch.save, dcp.save and dcp.async_save."""
    report = new_report("checkpoint")
    if saves:
        add_saves(report, megabytes, saves)
    if lora_saves := saves if lora_saves is None else lora_saves:
        add_lora(report, megabytes, lora_saves)
    if uploads := saves if uploads is None else uploads:
        add_bucket(report, megabytes, uploads)
    if kills:
        add_kills(report, kills, spacing, intervals)
    report.show(as_json)


if __name__ == "__main__":
    main()
