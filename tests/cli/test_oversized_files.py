"""A large file that is passed as a configuration by mistake is rejected without being parsed."""

from __future__ import annotations

import sys

import pytest

from tests.harness.job import PROCGUARD_RUN

EXPORT = sys.executable, "-m", "procguard.main", "checkpoints", "export", ".", "out", "--format=transformers"


@pytest.mark.parametrize(
    ("command", "limit"),
    [
        ((*PROCGUARD_RUN, "--accelerate-config=large", "train.py"), "1 MiB"),
        ((*EXPORT, "--config=large"), "16 MiB"),
    ],
)
def test_the_error_names_the_limit(job, command, limit):
    job.write("train.py")
    with (job.directory / "large").open("wb") as file:
        file.truncate(1 << 30)
    process = job.spawn(*command)
    assert process.wait() == 2 and limit in process.output, process.output
