"""How long a steady snapshot blocks a Trainer with SmolLM2-135M, against a plain copy of what changes.

Jobs with several ranks are simulated: one process does all the work of rank 0, with eight ranks per node, and
the collectives return immediately. Their times therefore exclude the network.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.report import Case, Target, median

COPY_FACTOR, ALLOWANCE_MS, SIZE_FACTOR = 1.2, 30, 1.5
JOBS = {
    "full": {"lora": False, "ranks": 1, "log_entries": 0},
    "full, 8 ranks": {"lora": False, "ranks": 8, "log_entries": 0},
    "LoRA": {"lora": True, "ranks": 1, "log_entries": 0},
    "LoRA, 50,000 log entries": {"lora": True, "ranks": 1, "log_entries": 50_000},
    "LoRA, 8 ranks": {"lora": True, "ranks": 8, "log_entries": 0},
    "LoRA, 1,024 ranks": {"lora": True, "ranks": 1024, "log_entries": 0},
}
SMALL_JOBS = {"LoRA, 50,000 log entries": "LoRA", "LoRA, 1,024 ranks": "LoRA, 8 ranks"}
PEFT = os.path.join(sys.prefix, "peft")
"""Where ``make bench`` installs peft, which the other benchmarks must not see."""


def measure(*, quick: bool) -> list[Case | Target]:
    results = dict(zip(JOBS, _run(samples=1 if quick else 9), strict=True))
    rows: list[Case | Target] = []
    for name, result in results.items():
        ranks, blocked_ms = JOBS[name]["ranks"], median(result["blocked_ms"])
        note = f"{median(result['cpu_ms']):.0f} ms of CPU time" + ("; simulated ranks" if ranks > 1 else "")
        rows.append(Case.of(f"blocked by a snapshot: {name}", ranks, result["blocked_ms"], note))
        if small := SMALL_JOBS.get(name):
            ratio = blocked_ms / median(results[small]["blocked_ms"])
            rows.append(Target.at_most(f"snapshot: {name} / {small}", SIZE_FACTOR, ratio))
            continue
        rows.append(
            Case.of(f"plain copy: {name}", 1, result["copy_ms"], f"{result['bytes'][0] / 1e6:.0f} MB")
        )
        allowed_ms = COPY_FACTOR * median(result["copy_ms"]) + ALLOWANCE_MS
        title = f"snapshot: {name} / ({COPY_FACTOR} x plain copy + {ALLOWANCE_MS} ms)"
        rows.append(Target.at_most(title, 1, blocked_ms / allowed_ms))
    return rows


def _run(samples: int) -> list[dict[str, list[float]]]:
    jobs = [each | {"samples": samples} for each in JOBS.values()]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), PEFT]))
    variables = {"OMP_NUM_THREADS": "1", "PROCGUARD_MIRRORS": "0", "PYTHONPATH": path}
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(
            [sys.executable, Path(__file__).with_name("snapshots_worker.py"), json.dumps(jobs)],
            cwd=directory,
            env=os.environ | variables | {"TMPDIR": directory},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        return [json.loads(Path(directory, f"{index}.json").read_text()) for index in range(len(jobs))]
