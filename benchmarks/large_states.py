"""What ProcGuard costs with very many parameters, or with a dataset of many parts.

Each row is one process under ``procguard-run``, at the full size and at a tenth of it. The parameters are
tiny and have Adam's state, so that only the work per tensor counts.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from benchmarks.report import Case, Report, Target, median, new_report

WORKER = Path(__file__).with_name("large_state_worker.py")
STEP_MS_MAX, STEP_SHARE_MAX = 0.5, 0.01
BATCH_MS_MAX, SNAPSHOT_MS_MAX = 2, 20
COPY_RATIO_MAX = 2
MEMORY_MIB_MAX = {3000: 57, 30000: 335}
"""Half of what release 1.0.0rc2 added."""
DATASETS = {
    "concat": (200, "a ConcatDataset of {:,} datasets"),
    "cache": (100_000, "a cache of {:,} entries"),
    "paths": (1_000_000, "{:,} paths"),
}


def measure(kind: str, size: int, rounds: int) -> dict[str, list[float]]:
    launcher = [sys.executable, "-m", "procguard.agent", "--checkpoint-dir=run", "--no-warm-restart"]
    with TemporaryDirectory() as directory:
        command = [*launcher, str(WORKER), kind, str(size), str(rounds)]
        job = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        if job.returncode:
            raise click.ClickException(f"the job for {kind} of size {size} has failed:\n{job.stderr}")
        samples: dict[str, list[float]] = json.loads(Path(directory, "samples.json").read_text())
    return samples


def add_steps(report: Report, size: int, rounds: int) -> None:
    ms = measure("steps", size, rounds)
    subject = f"{size:,} parameters"
    report.cases += [Case.of(f"{subject}: {name}", 1, each) for name, each in ms.items()]
    limit = max(STEP_MS_MAX, STEP_SHARE_MAX * median(ms["optimizer"]))
    added = median(ms["procguard"]) - median(ms["plain"])
    report.targets.append(Target.at_most(f"ms added to a step with {subject}", round(limit, 2), added))


def add_snapshots(report: Report, size: int, rounds: int) -> None:
    ms = measure("snapshots", size, rounds)
    subject = f"{size:,} parameters"
    (memory_mib,) = ms.pop("memory")
    report.cases += [Case.of(f"{subject}: {name}", 1, each) for name, each in ms.items()]
    copies = median(ms["snapshot"]) / median(ms["copy"])
    saves = ms["final checkpoint"][0] / ms["dcp.save"][0]
    report.targets += [
        Target.at_most(f"a snapshot of {subject} relative to a plain copy", COPY_RATIO_MAX, copies),
        Target.at_most(f"the final checkpoint of {subject} relative to dcp.save", 1, saves),
        Target.at_most(f"MiB added to a worker with {subject}", MEMORY_MIB_MAX[size], memory_mib),
    ]


def add_dataset(report: Report, kind: str, size: int, rounds: int) -> None:
    ms = measure(kind, size, rounds)
    subject = DATASETS[kind][1].format(size)
    report.cases += [Case.of(f"{subject}: {name}", 1, each) for name, each in ms.items()]
    per_batch, per_snapshot = (median(ms[name]) - median(ms["plain"]) for name in ("batch", "snapshot"))
    report.targets += [
        Target.at_most(f"ms added to a batch with {subject}", BATCH_MS_MAX, per_batch),
        Target.at_most(f"ms per snapshot with {subject}", SNAPSHOT_MS_MAX, per_snapshot),
    ]


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--rounds", type=click.IntRange(1), default=5, help="Snapshots and epochs per row.")
def main(*, as_json: bool, rounds: int) -> None:
    """Measure steps, snapshots and checkpoints with many parameters, and batches from large datasets."""
    report = new_report("large_states")
    for size in (300, 3000, 30000):
        add_steps(report, size, rounds)
    for size in MEMORY_MIB_MAX:
        add_snapshots(report, size, rounds)
    for kind, (size, _) in DATASETS.items():
        add_dataset(report, kind, size // 10, rounds)
        add_dataset(report, kind, size, rounds)
    report.show(as_json)


if __name__ == "__main__":
    main()
