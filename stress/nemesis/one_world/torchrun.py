"""The reference of a job without replicas: the same script under torchrun, without ProcGuard."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace

from stress.nemesis.cluster import PACKAGE
from stress.nemesis.directory import Directory, publish
from stress.nemesis.hosts import base_environment


def train(directory: Directory, steps: int) -> bool:
    """Train the script of a run for ``steps`` steps in ``directory.reference``. Returns whether it did."""
    plan, reference = directory.read_plan(), Directory(directory.reference)
    reference.path.mkdir()
    publish(reference.plan, replace(plan, features=frozenset(), settings=replace(plan.settings, pace_s=0.0)))
    publish(reference.last_step, steps)
    launcher = sys.executable, "-m", "torch.distributed.run", "--standalone"
    script = PACKAGE / "scripts" / f"{plan.settings.script}.py"
    with reference.console.open("wb") as console:
        process = subprocess.Popen(
            [*launcher, f"--nproc-per-node={plan.layout.ranks}", str(script), str(reference.path)],
            env=base_environment(),
            cwd=reference.path,
            stdin=subprocess.DEVNULL,
            stdout=console,
            stderr=console,
        )
    try:
        return process.wait(plan.settings.timeout_s) == 0
    except subprocess.TimeoutExpired:
        return False  # the seed kills all its processes when it exits


def weights_in(directory: Directory) -> Callable[[int], list[float]]:
    """Return the function that gives all parameters after a step. It gives none for an untrained step."""
    reference, by_step = Directory(directory.reference), dict[int, dict[int, float]]()
    for event in reference.events() if reference.journal.exists() else ():
        for start, piece in event.weights:
            values = (float("nan") if value is None else value for value in piece)
            by_step.setdefault(event.step, {}).update(enumerate(values, start))
    return lambda step: [value for _, value in sorted(by_step.get(step, {}).items())]
