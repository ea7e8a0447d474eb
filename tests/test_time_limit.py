"""The pytest plugin that ends a hung test."""

from __future__ import annotations

import sys

import pytest

from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

SUITE = """
import threading
from concurrent.futures import ThreadPoolExecutor

def waits_indefinitely():
    threading.Event().wait()

def test_hangs():
    with ThreadPoolExecutor() as pool:
        pool.submit(waits_indefinitely)

def test_passes(): pass
"""


def test_a_hung_test_fails_with_the_stack_of_its_thread_and_the_other_tests_run(job):
    job.write("test_suite.py", SUITE)
    options = "-pxdist.plugin", "-ptests.time_limit", "-n1", "--time-limit=5"
    command = sys.executable, "-m", "pytest", *options, job.directory
    process = job.spawn(*command, cwd=REPOSITORY, PYTEST_DISABLE_PLUGIN_AUTOLOAD=1, PYTEST_ADDOPTS="")
    assert process.wait() == 1
    assert "in waits_indefinitely" in process.output
    assert "test_suite.py::test_hangs" in process.output and "1 failed, 1 passed" in process.output
