"""The peak device memory of a resume, against that of plain training, on the CUDA emulator.

The figures are those of PyTorch's own caching allocator. This needs the environments of ``make test-cuda``
and ``make test-all``.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from pathlib import Path

import click

from benchmarks.report import Case, Target, new_report

ROOT = Path(__file__).parents[1]
CUDA_PYTHON = ROOT / ".venv-cuda" / "bin" / "python"
BUILD_EMULATOR = "import sys; from tests.cuda import emulator; print(emulator.build(sys.argv[1]))"
MIB = 1 << 20


def _run() -> dict[str, dict[str, int]]:
    with tempfile.TemporaryDirectory() as directory:
        library = subprocess.check_output([CUDA_PYTHON, "-c", BUILD_EMULATOR, directory], cwd=ROOT, text=True)
        output = subprocess.check_output(
            [CUDA_PYTHON, "-m", "tests.cuda.resume_peaks", directory],
            cwd=ROOT,
            env=os.environ | {"LD_PRELOAD": library.strip(), "OMP_NUM_THREADS": "1"},
        )
    return dict(json.loads(output.splitlines()[-1]))


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
def main(*, as_json: bool) -> None:
    """Measure the peak device memory of a resume and of plain training."""
    if not CUDA_PYTHON.exists():
        raise click.ClickException(f"{CUDA_PYTHON} does not exist; run `make test-cuda` first")
    report = new_report("resume_memory")
    for job, peaks in _run().items():
        for name in ("training", "loading", "resume", "largest_tensor"):
            report.cases.append(Case.of(f"{job}: {name}", peaks["ranks"], [peaks[name] / MIB], unit="MiB"))
        ratio = peaks["resume"] / (peaks["training"] + peaks["largest_tensor"])
        report.targets.append(
            Target.at_most(f"{job}: peak of a resume / (training + largest tensor)", 1, ratio)
        )
    report.show(as_json)


if __name__ == "__main__":
    main()
