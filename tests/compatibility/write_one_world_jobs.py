"""Archives jobs without replicas that the release on ``PYTHONPATH`` has stopped, and torchrun's results."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import one_world
from one_world import RANKS, SCRIPT, STORED_STEP

SOURCE = os.environ["PYTHONPATH"]


def results_of_torchrun(kind, directory):
    torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone"
    command = *torchrun, f"--nproc-per-node={RANKS[kind]}", SCRIPT, kind
    subprocess.run(command, cwd=directory, env=os.environ | one_world.variables(SOURCE), check=True)
    return one_world.results_in(directory, kind)


def stopped_job(kind, directory):
    command = [SCRIPT.name if word == str(SCRIPT) else word for word in one_world.launch_command(kind)]
    shutil.copy(SCRIPT, directory)  # so that the job's report does not name this clone
    environment = os.environ | one_world.launch_variables(kind, SOURCE) | {"STOP_STEP": str(STORED_STEP)}
    assert subprocess.run(command, cwd=directory, env=environment, check=False).returncode == 143
    assert max(directory.glob("run/step-*")).name == f"step-{STORED_STEP:09d}.dcp"
    return directory / "run"


with tarfile.open(sys.argv[1], "w:xz") as archive:
    for name in RANKS:
        with tempfile.TemporaryDirectory() as plain, tempfile.TemporaryDirectory() as stopped:
            archive.add(stopped_job(name, Path(stopped)), f"{name}/run")
            expected = Path(plain, "expected.json")
            expected.write_text(json.dumps(results_of_torchrun(name, Path(plain))))
            archive.add(expected, f"{name}/expected.json")
