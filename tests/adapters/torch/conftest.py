"""Fixtures for tests that train in separate processes."""

from __future__ import annotations

from contextlib import closing

import pytest

from benchmarks.fleet import lighthouse
from tests.adapters.torch.jobs import Job
from tests.nursery import Nursery


@pytest.fixture(scope="module")
def cluster():
    patient = ("--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000")
    nursery = Nursery("tests.adapters.torch.programs", environ={"OMP_NUM_THREADS": "1"})
    with closing(nursery), lighthouse(*patient) as address:
        yield nursery, address


@pytest.fixture
def job(cluster, tmp_path):
    job = Job(*cluster, tmp_path)
    yield job
    job.kill()
