"""The seed of a test run. Each commit has another one, so that successive runs cover different cases.

``TEST_SEED`` replaces it. pytest prints it at the end of a run.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress

from tests.harness.process import REPOSITORY


def _seed():
    if text := os.environ.get("TEST_SEED"):
        if not text.isdecimal():
            raise ValueError(f"TEST_SEED={text!r} is not a seed. Use the number that an earlier run printed.")
        return int(text)
    with suppress(OSError, subprocess.CalledProcessError):  # not a Git clone
        commit = subprocess.check_output(
            ["git", "rev-parse", "HEAD"], cwd=REPOSITORY, stderr=subprocess.DEVNULL
        )
        return int(commit[:5], 16)
    return 0


SEED = _seed()


def seeds(count):
    """Return ``count`` seeds for a randomized test, which no other ``SEED`` gives."""
    return range(SEED * count, (SEED + 1) * count)
