"""Fixtures for tests that train in separate processes."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from benchmarks.fleet import lighthouse
from tests.adapters.torch.jobs import Job
from tests.nursery import Nursery


@cache
def shared_nursery():
    return Nursery("tests.adapters.torch.programs", environ={"OMP_NUM_THREADS": "1"})


def close_nursery():
    if shared_nursery.cache_info().currsize:
        shared_nursery().close()
        shared_nursery.cache_clear()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(nextitem):
    """Keep the nursery for this directory only, because other tests inspect their child processes."""
    if nextitem is None or nextitem.path.parent != Path(__file__).parent:
        close_nursery()


def pytest_unconfigure():
    close_nursery()  # after an interrupted run


@pytest.fixture(scope="module")
def cluster():
    long_timeouts = ("--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000")
    nursery = shared_nursery()
    with lighthouse(*long_timeouts) as address:
        yield nursery, address


@pytest.fixture
def job(cluster, tmp_path):
    job = Job(*cluster, tmp_path)
    yield job
    job.kill()
