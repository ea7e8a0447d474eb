"""Runs plans concurrently, each in its own process and directory."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Generator, Iterable
from pathlib import Path

from stress.nemesis.cluster import PACKAGE
from stress.nemesis.directory import Directory, publish
from stress.nemesis.plan import Feature, Plan
from stress.nemesis.results import Result, judge


def run_plans(plans: Iterable[Plan], jobs: int, keep: bool) -> Generator[Result, None, None]:
    """Yield results as seeds finish. Closing the generator terminates the seeds that are still running."""
    pending = deque(plans)
    running: dict[subprocess.Popen[bytes], tuple[Directory, float]] = {}
    try:
        while pending or running:
            if pending and len(running) < jobs:
                process, directory = _start(pending.popleft())
                running[process] = directory, time.monotonic()
            for process in [each for each in running if each.poll() is not None]:
                directory, began = running.pop(process)
                result = judge(directory, process.returncode, time.monotonic() - began)
                if not (keep or result.violations):
                    shutil.rmtree(directory.path)
                    result.logs = None
                yield result
            time.sleep(0.2)
    finally:
        for process in running:
            process.terminate()
        for process, (directory, _) in running.items():
            process.wait()
            print(f"Interrupted. Logs: {directory.path}", file=sys.stderr)


def _start(plan: Plan) -> tuple[subprocess.Popen[bytes], Directory]:
    directory = Directory(Path(tempfile.mkdtemp(prefix=f"nemesis-{plan.seed}-")))
    publish(directory.plan, plan)
    directory.journal.touch()
    directory.console.touch()
    module = "stress.nemesis.node_loss.seed" if Feature.NODE_LOSS in plan.features else "stress.nemesis.seed"
    command = [sys.executable, "-m", module, str(directory.path)]
    with directory.log.open("wb") as log:
        process = subprocess.Popen(
            command, cwd=PACKAGE.parents[1], stdout=log, stderr=log, start_new_session=True
        )
    return process, directory
