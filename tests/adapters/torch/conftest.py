"""Fixtures for tests that train in separate processes."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from benchmarks.fleet import lighthouse
from tests.adapters.torch.jobs import Job
from tests.forkserver import ForkServer


@cache
def shared_forkserver():
    return ForkServer("tests.adapters.torch.programs", environ={"OMP_NUM_THREADS": "1"})


def close_forkserver():
    if shared_forkserver.cache_info().currsize:
        shared_forkserver().close()
        shared_forkserver.cache_clear()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(nextitem):
    """Close the forkserver after this directory's tests. Other tests inspect their child processes."""
    if nextitem is None or nextitem.path.parent != Path(__file__).parent:
        close_forkserver()


def pytest_unconfigure():
    close_forkserver()  # after an interrupted run


@pytest.fixture(scope="module")
def cluster():
    """Yield the forkserver and the address of a running lighthouse."""
    long_timeouts = ("--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000")
    forkserver = shared_forkserver()
    with lighthouse(*long_timeouts) as address:
        yield forkserver, address


@pytest.fixture
def job(cluster, tmp_path):
    job = Job(*cluster, tmp_path)
    yield job
    job.kill()
