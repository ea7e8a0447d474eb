"""Runs a script as one ``torch.distributed`` world of forked ranks, and again after each of its faults."""

from __future__ import annotations

import json
import os
import re
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.harness.forkserver import ForkServer
from tests.harness.ports import master_port
from tests.harness.process import REPOSITORY

ENGINES = Path(sys.prefix, "engines")
"""DeepSpeed is kept off the default path, where Accelerate would import it in every test."""
TRANSFORMERS_4 = Path(sys.prefix, "transformers-4", "site-packages")
VARIABLES = {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu", "PYTHONPATH": str(REPOSITORY)}


def with_deepspeed():
    if not (ENGINES / "deepspeed").exists():
        pytest.skip("DeepSpeed is missing; make test-all runs its pip install")
    return VARIABLES | {"PYTHONPATH": os.pathsep.join(map(str, (REPOSITORY, ENGINES)))}


def with_transformers_4():
    if not (TRANSFORMERS_4 / "transformers").exists():
        pytest.skip("Transformers 4 is missing; make test-all runs its pip install")
    return VARIABLES | {"PYTHONPATH": os.pathsep.join(map(str, (REPOSITORY, TRANSFORMERS_4)))}


@contextmanager
def serving(*modules, variables=VARIABLES):
    preloaded = "torch._dynamo", "torch.distributed.fsdp", *modules
    with closing(ForkServer("tests.harness.script_forkserver", *preloaded, **variables)) as server:
        yield server


class World:
    def __init__(self, job, server, script, features):
        self.job, self.server, self.features = job, server, features.split()
        self.script = Path(__file__).with_name(f"{script}_script.py")
        self.output = ""

    def attempt(self, name, ranks=2, **variables):
        """Return the exit codes. If a rank is killed, so are the others."""
        (directory := self.job.directory / name).mkdir(exist_ok=True)
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": master_port(), "GROUP_RANK": 0}
        variables |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, "TORCHELASTIC_RUN_ID": "test"}
        arguments = directory, self.script, *self.features
        started = [
            self.job.fork(self.server, *arguments, RANK=rank, LOCAL_RANK=rank, **variables)
            for rank in range(ranks)
        ]
        if started[-1].wait() < 0:
            self.job.kill(started)
        codes = self.job.wait(started)
        self.output += (output := "".join(each.output for each in started))
        self.resumed_steps = re.findall(r"Resuming from the checkpoint \S+step-0*([1-9]\d*)", output)
        return codes

    def result(self, name, ranks=2, faults="", **variables):
        """Run into each of the faults, and then to the end. Every attempt after a fault must resume."""
        for number, fault in enumerate(filter(None, faults.split(","))):
            codes = self.attempt(name, ranks, FAULTS=faults, **variables)
            assert not number or self.resumed_steps, self.job.logs()
            assert (self.job.directory / name / fault).exists(), self.job.logs()
            assert "KILL" in fault or codes == [143] * ranks, self.job.logs()
        assert self.attempt(name, ranks, **variables) == [0] * ranks, self.job.logs()
        assert not faults or self.resumed_steps, self.job.logs()
        return results_in(self.job.directory / name, ranks)


def results_in(directory, ranks=2):
    return [json.loads((directory / f"result-{rank}.json").read_text()) for rank in range(ranks)]
