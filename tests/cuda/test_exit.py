"""A worker's shortened exit does not make Triton, which CUDA builds of PyTorch import, report leaks."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

WARM_WORKER = """
import atexit, gc, triton
from procguard.hook import teardown
gc.freeze()
atexit.register(teardown.collect_preloaded_modules)
atexit.register(teardown.skip_collection_after_exception)
"""


@pytest.mark.parametrize(("ending", "last_lines"), [("", []), ("raise KeyError(1)", ["KeyError: 1"])])
def test_nothing_follows_the_scripts_own_output(ending, last_lines):
    command = [sys.executable, "-c", WARM_WORKER + ending]
    variables = os.environ | {"TEST_QUICK_START": ""}  # it changes the exit too
    ran = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert ran.stderr.splitlines()[-1:] == last_lines
