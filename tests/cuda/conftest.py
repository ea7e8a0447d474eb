"""Fixtures for the CUDA tests, which run only under the emulator that ``python -m tests.cuda`` loads."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.adapters.torch.jobs import ForkedReplicas
from tests.cuda import emulator
from tests.harness.forkserver import ForkServer

FAULTS = ("launch_delay_ms", "abort_delay_ms", "link_is_down", "link_error_is_reported")

collect_ignore_glob = [] if emulator.is_loaded() else ["test_*"]


@pytest.fixture
def cuda():
    """Install the emulator's kernels in this process, and clear injected faults after the test."""
    from tests.cuda.emulator import kernels

    kernels.install()
    yield kernels
    for name in FAULTS:
        emulator.variable(name).value = 0


@pytest.fixture(scope="module")
def cluster(request, patient_lighthouse):
    """Start a fork server for the test module's training programs, and a lighthouse."""
    with closing(ForkServer(getattr(request.module, "PROGRAMS", "tests.cuda.programs"))) as forkserver:
        yield forkserver, patient_lighthouse


@pytest.fixture
def job(cluster, tmp_path):
    with ForkedReplicas(*cluster, tmp_path) as job:
        yield job
