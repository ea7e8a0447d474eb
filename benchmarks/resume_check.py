"""The time that recording a fingerprint adds to a step of about 200 ms, if every step is recorded.

A difference of two step times could not resolve it, so this times the check's calls inside real steps, where
the caches are as cold as in a job.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import click
import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.report import Case, Target, median, new_report
from procguard.adapters.torch import Checkpointer
from procguard.adapters.torch.one_world.resume_check import ResumeCheck
from procguard.snapshots.server.core import SnapshotServer

CALLS = "batch_fetched", "_before_update", "_after_update", "step_agreed"
STEP_MS, PERCENT_MAX = 200.0, 0.5
LAYERS, WIDTH, BATCH, TOKENS = 24, 128, 4, 96


def measure(steps: int, directory: str) -> tuple[list[float], list[float]]:
    """Return the milliseconds of each step, and those that the check took in it."""
    step_ms, check_ms = [], [0.0]

    def timed(method: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any) -> None:
            began = time.perf_counter()
            method(*arguments)
            check_ms[-1] += (time.perf_counter() - began) * 1000

        return call

    layers = (nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, 0.0, batch_first=True) for _ in range(LAYERS))
    model = nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters())
    rows: Any = [{"inputs": each, "labels": -each} for each in torch.randn(steps * BATCH, TOKENS, WIDTH)]
    loader = DataLoader(rows, BATCH)
    replacements: dict[str, Any] = {name: timed(getattr(ResumeCheck, name)) for name in CALLS}
    with patch.multiple(ResumeCheck, **replacements):
        for _ in Checkpointer(directory, model, optimizer, loader=loader, snapshot_every=1).epochs(1):
            for batch in loader:
                began = time.perf_counter()
                optimizer.zero_grad()
                nn.functional.mse_loss(model(batch["inputs"]), batch["labels"]).backward()
                optimizer.step()
                step_ms.append((time.perf_counter() - began) * 1000)
                check_ms.append(0.0)
    return step_ms[1:], check_ms[1:-1]  # no snapshot precedes the first step


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--steps", default=60, show_default=True, type=click.IntRange(2), help="Number of steps.")
def main(*, as_json: bool, steps: int) -> None:
    """Measure the cost of the fingerprints with which a resume is checked."""
    report = new_report("resume_check")
    torch.set_num_threads(1)
    with (
        TemporaryDirectory() as directory,
        closing(SnapshotServer()) as server,
        patch.dict(os.environ, server.environment),
    ):
        step_ms, check_ms = measure(steps, directory)
    report.cases.append(Case.of("training step", 1, step_ms, f"{LAYERS} Transformer layers"))
    report.cases.append(Case.of("recording its fingerprint", 1, check_ms, "a snapshot precedes every step"))
    percent = 100 * median(check_ms) / STEP_MS
    report.targets.append(
        Target.at_most("median recording time, in percent of a 200 ms step", PERCENT_MAX, percent)
    )
    report.show(as_json)


if __name__ == "__main__":
    main()
