"""How long a resume from memory and the first two snapshots take, against plain copies of the same state.

A Trainer trains SmolLM2-135M with AdamW on a million rows. Its time to the first batch begins after the
imports, which are the same with and without ProcGuard.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.report import Case, Target, median

RESUME_FACTOR = 3
SNAPSHOT_FACTOR = 1.5
SNAPSHOTS = (
    "new job: snapshot 1",
    "new job: snapshot 2",
    "resumed job: snapshot 1",
    "resumed job: snapshot 2",
)


def measure(*, quick: bool) -> list[Case | Target]:
    wall_ms = defaultdict[str, list[float]](list)
    cpu_ms = defaultdict[str, list[float]](list)
    for line in _run(rounds=1 if quick else 3):
        sample = json.loads(line)
        wall_ms[sample["name"]].append(sample["wall_ms"])
        cpu_ms[sample["name"]].append(sample["cpu_ms"])
    rows: list[Case | Target] = [
        Case.of(name, 1, values, f"{median(cpu_ms[name]):.0f} ms of CPU time")
        for name, values in wall_ms.items()
    ]
    usual = {name: median(values) for name, values in wall_ms.items()}
    for copy in ("plain copy", "plain copy into new memory"):
        allowed_ms = RESUME_FACTOR * usual[copy] + usual["plain script: first batch"]
        title = f"resume / ({RESUME_FACTOR} x {copy} + plain script's first batch)"
        rows.append(Target.at_most(title, 1, usual["resumed job: first batch"] / allowed_ms))
    for name in SNAPSHOTS:
        ratio = usual[name] / usual["plain copy into new memory"]
        rows.append(Target.at_most(f"{name} / plain copy into new memory", SNAPSHOT_FACTOR, ratio))
    return rows


def _run(rounds: int) -> list[str]:
    with tempfile.TemporaryDirectory() as directory:
        samples = Path(directory, "samples.jsonl")
        subprocess.run(
            [sys.executable, Path(__file__).with_name("resume_worker.py"), samples, str(rounds)],
            cwd=directory,
            env=os.environ | {"OMP_NUM_THREADS": "1", "TMPDIR": directory},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        return samples.read_text().splitlines()
