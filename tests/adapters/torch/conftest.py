"""Fixtures for tests that train in separate processes."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from tests.adapters.torch.jobs import ForkedReplicas
from tests.harness.forkserver import ForkServer


@cache
def shared_forkserver():
    return ForkServer("tests.adapters.torch.programs")


def close_forkserver():
    if shared_forkserver.cache_info().currsize:
        shared_forkserver().close()
        shared_forkserver.cache_clear()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(nextitem):
    """Close the forkserver after this directory's tests. Other tests inspect their child processes."""
    if nextitem is None or nextitem.path.parent not in (here := Path(__file__).parent, here / "replicas"):
        close_forkserver()


def pytest_unconfigure():
    close_forkserver()  # after an interrupted run


@pytest.fixture(scope="module")
def cluster(patient_lighthouse):
    """Return the forkserver and the address of a running lighthouse."""
    return shared_forkserver(), patient_lighthouse


@pytest.fixture
def job(cluster, tmp_path):
    with ForkedReplicas(*cluster, tmp_path) as job:
        yield job
