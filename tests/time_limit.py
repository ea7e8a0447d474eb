"""The pytest plugin that ends a hung test with the stacks of all threads.

It ends the test's process, because a thread that hangs would otherwise block the exit. pytest-xdist then
reports the test as failed and continues in a new worker. pytest has such an option only from version 9.
"""

from __future__ import annotations

import faulthandler
import os

import pytest

RELEASE_FACTOR = 2
"""A test that is marked ``release`` gets this multiple of the limit."""
STDERR = pytest.StashKey[int]()


def pytest_addoption(parser):
    parser.addoption(
        "--time-limit",
        type=float,
        default=600,
        metavar="SECONDS",
        help="End a test that takes longer, including its fixtures (default: %(default)s). 0 means no limit.",
    )


def pytest_configure(config):
    config.stash[STDERR] = os.dup(2)  # during a test, pytest captures the original


def pytest_unconfigure(config):
    os.close(config.stash[STDERR])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    limit_s = item.config.option.time_limit * (RELEASE_FACTOR if item.get_closest_marker("release") else 1)
    if limit_s > 0:
        faulthandler.dump_traceback_later(limit_s, file=item.config.stash[STDERR], exit=True)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()
