"""How the resume of a Trainer on a Hugging Face stream depends on its position in the epoch."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.report import Case, Target
from procguard.exit_codes import STOPPED

EARLY, LATE, TRIALS = 1000, 100_000, 3
WORKER = Path(__file__).with_name("streams_worker.py")


def run(directory: Path, checkpoints: str, sample: int) -> float:
    """Train until ``sample``. Return the milliseconds from ``train()`` to the end of the first step."""
    options = "--standalone", "--auto-prepare", f"--checkpoint-dir={checkpoints}"
    command = [sys.executable, "-m", "procguard.agent", *options, str(WORKER), str(sample)]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode != STOPPED:
        raise RuntimeError(f"the job exited with {done.returncode}:\n{done.stderr}")
    return float((directory / "first-step-ms").read_text())


def measure(*, quick: bool) -> list[Case | Target]:
    times: dict[int, list[float]] = {EARLY: [], LATE // 10 if quick else LATE: []}
    with TemporaryDirectory() as name:
        directory = Path(name)
        for sample in times:
            run(directory, f"at-{sample}", sample)
        for trial in range(1 if quick else TRIALS):
            for sample, values in times.items():
                copy = shutil.copytree(directory / f"at-{sample}", directory / f"at-{sample}-{trial}")
                values.append(run(directory, str(copy), sample))
    early, late = map(median, times.values())
    return [
        *(Case.of(f"stream resumed at sample {sample:,}", 1, values) for sample, values in times.items()),
        Target.at_most("resume of a stream at sample 100,000 / at sample 1,000", 2, late / early),
    ]
