"""torchft's supported releases. Both install the same module, so the stable one has its own directory."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.harness.process import REPOSITORY

RELEASES = ("nightly", "stable")
STABLE = Path(sys.prefix, "torchft-stable")


def environment_with(release):
    if release == "nightly":
        return {}
    if not (STABLE / "torchft").exists():
        pytest.skip("torchft's stable release is missing; make test-py311 runs its pip install")
    return {"PYTHONPATH": os.pathsep.join(map(str, (REPOSITORY, STABLE)))}
