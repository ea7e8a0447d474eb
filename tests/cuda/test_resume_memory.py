"""A resume is exact, and needs at most the device memory of plain training plus the largest tensor."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.cuda.resume_peaks import JOBS, LIBRARIES
from tests.harness.process import REPOSITORY

IN_CI = ["master weights", "AdamW"]
"""CI installs bitsandbytes only while the emulator's tests run, so these jobs do not use it."""
OTHERS = [name for name in JOBS if name not in IN_CI]


@pytest.mark.integration
@pytest.mark.parametrize(
    "names", [pytest.param(IN_CI, id="plain"), pytest.param(OTHERS, id="others", marks=pytest.mark.release)]
)
def test_a_resume_fits_where_training_fits(tmp_path, names):
    if names is OTHERS and not LIBRARIES.exists():
        pytest.skip("bitsandbytes is missing; make test-all runs its pip install")
    command = [sys.executable, "-m", "tests.cuda.resume_peaks", tmp_path, *names]
    ran = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=360, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "paged_tensors" not in ran.stderr, "discovery has saved the paged state a second time"
    peaks = json.loads(ran.stdout.splitlines()[-1])
    for name in names:
        assert peaks[name]["resume"] <= peaks[name]["training"] + peaks[name]["largest_tensor"], name
