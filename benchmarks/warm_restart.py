"""Time from SIGKILL of a worker to the next training step, with --warm-restart and with torchrun.

The script trains a small Transformers GPT-2 with DDP on two ranks and resumes from a checkpoint. Both
launchers get the same kills at the same steps. A run without kills provides the reference weights. Each
kill waits until the standby has finished importing, because an earlier one would cause a cold start.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import click
import psutil

from benchmarks.report import MEDIAN_SAMPLES, Case, Target, median, new_report

T = TypeVar("T")

RANKS = 2
STEPS_PER_ATTEMPT = 3
RATIO_MAX = 0.2
DEADLINE_S = 600.0
SETTLE_S = 4.0
"""The standby is complete when it has not reported new imports for this long."""
WORKER = Path(__file__).with_name("warm_restart_worker.py")
WARM, TORCHRUN = "procguard-run --warm-restart", "torchrun"
LAUNCHERS = {WARM: ("procguard.agent", "--warm-restart"), TORCHRUN: ("torch.distributed.run",)}


class Result(NamedTuple):
    """The results of one job. ``standby_mib`` is the standby's resident and its unshared memory."""

    restarts_ms: list[float]
    weights: str
    standby_mib: tuple[float, float] | None


def read_lines(directory: Path, pattern: str) -> list[Any]:
    """Parse the complete lines of the matching JSON Lines files."""
    return [
        json.loads(line) for path in directory.glob(pattern) for line in path.read_text().split("\n")[:-1]
    ]


def run_job(launcher: str, kills: int, steps: int) -> Result:
    """Run one job, and kill rank 1 each time that it pauses."""
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryFile() as log:
        directory = Path(name)
        options = ["--standalone", f"--nproc-per-node={RANKS}", f"--max-restarts={kills}", "--log-dir=logs"]
        script = [str(WORKER), str(steps), str(kills), str(STEPS_PER_ATTEMPT)]
        command = [sys.executable, "-m", *LAUNCHERS[launcher], *options, *script]
        job = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)

        def until(look: Callable[[], T | None]) -> T:
            deadline = time.monotonic() + DEADLINE_S
            while True:
                has_exited = job.poll() is not None
                if found := look():
                    return found
                if has_exited or time.monotonic() > deadline:
                    log.seek(0)
                    raise click.ClickException(f"{launcher} failed:\n{log.read().decode()[-4000:]}")
                time.sleep(0.05)

        def event(kind: str, attempt: int) -> Any:
            def look() -> Any:
                lines = read_lines(directory, "journal.jsonl")
                return next((one for one in lines if (one["kind"], one["attempt"]) == (kind, attempt)), None)

            return until(look)

        def standby(paused_at: float) -> psutil.Process | None:
            events = [one for one in read_lines(directory, "logs/*/events.jsonl") if "standby" in one["name"]]
            if not events or events[-1]["name"] != "standby ready":
                return None
            if time.time() - max(events[-1]["timestamp"] / 1000, paused_at) < SETTLE_S:
                return None
            return psutil.Process(events[-1]["metadata"]["pid"])

        try:
            restarts_ms, standby_mib = [], None
            for attempt in range(kills):
                pid = event("paused", attempt)["pid"]
                if launcher == WARM:
                    memory = until(partial(standby, time.time())).memory_full_info()
                    standby_mib = memory.rss / 2**20, memory.uss / 2**20
                killed_at = time.monotonic()
                os.kill(pid, signal.SIGKILL)
                restarts_ms.append(1000 * (event("step", attempt + 1)["at"] - killed_at))
                click.echo(f"{launcher}: {restarts_ms[-1]:.0f} ms", err=True)
            return Result(restarts_ms, event("finished", kills)["weights"], standby_mib)
        finally:
            job.terminate()
            job.wait()


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--kills", type=click.IntRange(1), default=MEDIAN_SAMPLES, help="Restarts per launcher.")
def main(as_json: bool, kills: int) -> None:
    """Compare the restart time of --warm-restart with torchrun's."""
    report = new_report("warm_restart")
    steps = (kills + 1) * STEPS_PER_ATTEMPT
    reference = run_job(TORCHRUN, 0, steps)
    results = {launcher: run_job(launcher, kills, steps) for launcher in LAUNCHERS}
    for launcher, result in results.items():
        report.cases.append(Case.of(f"{launcher}: SIGKILL to first step", RANKS, result.restarts_ms))
    for kind, mib in zip(
        ("resident", "not shared with workers"), results[WARM].standby_mib or (), strict=True
    ):
        report.cases.append(Case.of(f"standby memory, {kind}", RANKS, [mib], unit="MiB"))
    ratio = median(results[WARM].restarts_ms) / median(results[TORCHRUN].restarts_ms)
    differing = sum(result.weights != reference.weights for result in results.values())
    report.targets.append(Target.at_most("median restart time relative to torchrun", RATIO_MAX, ratio))
    report.targets.append(
        Target.at_most("the number of jobs whose weights differ from an uninterrupted run", 0, differing)
    )
    report.show(as_json)


if __name__ == "__main__":
    main()
