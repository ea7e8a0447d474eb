"""Fixtures for one Slurm cluster per pytest process, and for submitting jobs to it."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, until
from tests.slurm.cluster import POLL_S, Cluster, missing, running

EXAMPLE = REPOSITORY / "examples" / "slurm"


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    if why := missing():
        pytest.skip(why)
    with running() as cluster:
        yield cluster


class SlurmJob:
    """A submitted Slurm job and its output."""

    def __init__(self, cluster: Cluster, directory: Path, *words: str, **variables: str) -> None:
        self._cluster, self.directory = cluster, directory
        self._log, self._lines_read = "", {}
        paths = {"PYTHONPATH": str(REPOSITORY), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self.id = cluster.run("sbatch", "--parsable", *words, cwd=directory, **paths, **variables)

    @property
    def log(self) -> str:
        """The complete lines of all log files, in the order in which they were first seen here."""
        for path in sorted(self.directory.glob("*.log")):
            lines = path.read_text(errors="replace").split("\n")[:-1]
            self._log += "".join(f"{line}\n" for line in lines[self._lines_read.get(path, 0) :])
            self._lines_read[path] = len(lines)
        return self._log

    def log_matches(self, pattern: str) -> list[str]:
        """Return the matches of ``pattern`` at the start of the job's log lines, after any prefix."""
        return re.findall(rf"^(?:\[replica \d\] )?{pattern}", self.log, re.MULTILINE)

    def until(self, condition: Callable[[], object], what: str, within_s: float = DEADLINE_S) -> None:
        until(condition, lambda: f"{what}\n{self.shown('all')}\n{self.log}", within_s, POLL_S)

    def shown(self, field: str) -> str:
        """Return a field of ``scontrol show job``, such as ``JobState``, or the whole text for "all"."""
        text = self._cluster.run("scontrol", "show", "job", "-o", self.id)
        return (
            text
            if field == "all"
            else dict(part.split("=", 1) for part in text.split() if "=" in part)[field]
        )

    def signal(self, name: str) -> None:
        """Signal all processes of the job's steps, as Slurm does before the time limit."""
        self._cluster.run("scancel", f"--signal={name}", self.id)

    def wait_for_requeue(self) -> None:
        """Wait until the job is requeued, then shorten Slurm's two-minute restart delay.

        The delay cannot be zero, because a node rejects a job that restarts within the same second in which
        it was requeued.
        """
        self.until(lambda: self.shown("Reason") == "BeginTime", "it is queued again")
        self._cluster.run("scontrol", "update", f"JobId={self.id}", "StartTime=now+3")

    def cancel(self) -> None:
        self._cluster.run("scancel", self.id)

    def process(self, task: int, word: str) -> psutil.Process:
        """Return the process of this task whose command line contains ``word``."""
        for process in psutil.process_iter():
            try:
                environ = process.environ()
                names = ("SLURM_JOB_ID", "SLURM_PROCID", "SLURM_STEP_ID")
                found = tuple(environ.get(name) for name in names)
                if found == (self.id, str(task), "0") and word in " ".join(process.cmdline()):
                    return process
            except (psutil.NoSuchProcess, psutil.ZombieProcess, psutil.AccessDenied):
                continue
        raise AssertionError(f"task {task} has no {word}")


Submit = Callable[..., SlurmJob]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return a directory with a copy of the Slurm example."""
    return Path(shutil.copytree(EXAMPLE, tmp_path / "job"))


@pytest.fixture
def submit(cluster: Cluster, directory: Path) -> Iterator[Submit]:
    """Yield ``submit(*sbatch_arguments, **environment)``. Teardown cancels the jobs."""
    jobs = []

    def start(*words: str, **variables: str) -> SlurmJob:
        jobs.append(SlurmJob(cluster, directory, *words, **variables))
        return jobs[-1]

    yield start
    for job in jobs:
        job.cancel()
