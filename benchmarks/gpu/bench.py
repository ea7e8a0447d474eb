"""What the parts of one run share: the model, the compiler's cache, the time limits and the results."""

from __future__ import annotations

import time
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.gpu import launchers, watch
from benchmarks.gpu.job import Job
from benchmarks.gpu.launchers import JobFailed
from benchmarks.gpu.plan import Plan, Workload
from benchmarks.gpu.results import Results


@dataclass
class Bench:
    """Runs one job at a time.

    Attributes:
        directory: holds the model, the compiler's cache and the running job's files.
        measured_steps: how many steps after the warm-up ProcGuard's job runs before its kill.
        job_limit_s: after this long, a job counts as failed.
        deadline: the monotonic time by which the current part must end.
        floors_s: the floors that have been measured, by name.
    """

    workload: Workload
    results: Results
    directory: Path
    dlrover_packages: Path
    measured_steps: int
    job_limit_s: float
    deadline: float = inf
    floors_s: dict[str, float] = field(default_factory=dict)

    def plan(self) -> Plan:
        return Plan(self.workload, str(self.directory / "model"))

    @contextmanager
    def reporting_failure(self, scope: str) -> Iterator[None]:
        """Turn an error into a row of the report, so that the remaining jobs still run."""
        try:
            yield
        except JobFailed as error:
            self.results.add_failure(scope, str(error))
        except Exception as error:  # noqa: BLE001  # such as unexpected events; the report shows the error
            self.results.add_failure(scope, f"{error!r}\n{traceback.format_exc()}")

    @contextmanager
    def running(self, scope: str, script: str, plan: Plan) -> Iterator[Job]:
        """Run a job in a directory of its own, which is deleted afterward because checkpoints are large."""
        if time.monotonic() > self.deadline:
            raise JobFailed("the time limit expired before its start")
        command = launchers.command(script, plan, self.directory / "compiled", self.dlrover_packages)
        deadline = min(self.deadline, time.monotonic() + self.job_limit_s)
        with (
            TemporaryDirectory(dir=self.directory, ignore_cleanup_errors=True) as directory,
            watch.recording_exits(Path(directory)),
            closing(Job(Path(directory), command, deadline, partial(self.results.log, scope))) as job,
        ):
            yield job

    def require_model(self) -> None:
        """Create the model, unless an earlier part has."""
        plan = self.plan()
        if not Path(plan.model).exists():
            with self.running("model", "create_model", plan) as job:
                job.await_success()
