"""Archives the jobs of ``program_jobs.py`` with the release on ``PYTHONPATH``.

``write_program_jobs.py DIRECTORY [NAME...]`` records the named jobs, or all.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from program_jobs import (
    ALL_JOBS,
    CHECKPOINT_STEP,
    CRASH_STEP,
    KILL_STEP,
    PROGRAMS,
    RANKS,
    STOP_STEP,
    variables,
)

SOURCE = os.environ["PYTHONPATH"]
STORED = "run", "csv-logs", "tensorboard-logs", "mlruns", "wandb", "exported", "expected.json", "report.json"
OMITTED = "job.key", "report.html", "*.log", "latest-run", "requirements.txt"
"""A secret, a large page that each launch rewrites, and wandb's descriptions of this machine."""


@contextmanager
def directory_with(script):
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(PROGRAMS / script, directory)  # so that the job's report does not name this clone
        yield Path(directory)


@cache
def results_of_torchrun(script, arguments, libraries):
    torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}"
    environment = os.environ | variables(SOURCE, libraries)
    with directory_with(script) as directory:
        subprocess.run([*torchrun, script, *arguments], cwd=directory, env=environment, check=True)
        return [json.loads((directory / f"result-{rank}.json").read_text()) for rank in range(RANKS)]


def write_archive(directory, target):
    def unless_omitted(member):
        return None if any(map(Path(member.name).match, OMITTED)) else member

    with tarfile.open(target, "w:xz") as archive:
        for name in STORED:
            if (directory / name).exists():
                archive.add(directory / name, name, filter=unless_omitted)


def record_preemption(job, directory, target):
    environment = os.environ | job.launch_variables(SOURCE) | {"STOP_STEP": str(STOP_STEP)}
    if job.had_kill:
        environment["KILL_STEP"] = str(KILL_STEP)
    assert subprocess.run(job.command(), cwd=directory, env=environment, check=False).returncode == 143

    def procguard(*words):
        return subprocess.check_output([sys.executable, "-m", "procguard.main", *words], cwd=directory)

    assert json.loads(procguard("report", "run", "--json"))["step"] == STOP_STEP
    if job.is_rewound:
        procguard("checkpoints", "rewind", "run", f"--step={CHECKPOINT_STEP}")
    if job.export:
        source, kind = job.export
        procguard("checkpoints", "export", source, "exported", f"--format={kind}")
    report = procguard("report", "run", "--json")
    (directory / "report.json").write_bytes(report)
    write_archive(directory, target)


def record_crash(job, directory, target):
    """Archive the files while the ranks wait in a step, so that no process can save or flush on its exit."""
    environment = os.environ | job.launch_variables(SOURCE) | {"PAUSE_STEP": str(CRASH_STEP)}
    awaited = [f"run/step-{CHECKPOINT_STEP:09d}.dcp"]
    for rank in range(RANKS):
        awaited += [f"paused-{rank}", f"run/.procguard-fingerprints/{rank}"]
    with subprocess.Popen(job.command(), cwd=directory, env=environment) as launcher:
        try:
            while not all((directory / name).exists() for name in awaited):
                assert launcher.poll() is None
                time.sleep(0.5)
            write_archive(directory, target)
        finally:
            (directory / "continue").touch()
    assert launcher.returncode == 0


def main(output, *names):
    Path(output).mkdir(exist_ok=True)
    for name in names or ALL_JOBS:
        job = ALL_JOBS[name]
        with directory_with(job.script) as directory:
            expected = results_of_torchrun(job.script, job.arguments, job.libraries)
            (directory / "expected.json").write_text(json.dumps(expected))
            record = record_crash if job.has_crashed else record_preemption
            record(job, directory, Path(output, f"{name}.tar.xz"))


if __name__ == "__main__":
    main(*sys.argv[1:])
