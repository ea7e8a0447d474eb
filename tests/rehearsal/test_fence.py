"""A rehearsed script cannot change the real job's directory, but may use the directory around it."""

from __future__ import annotations

import sys

import pytest

PROGRAM = """
import os, pathlib, shutil, tempfile
from procguard.rehearsal.probe.fence import Fence

os.makedirs("parent/real")
Fence(pathlib.Path("rehearsal").resolve(), os.path.realpath("parent/real"), on_write=print).install()
"""


@pytest.mark.parametrize(
    ("statement", "is_allowed"),
    [
        ("tempfile.NamedTemporaryFile(dir='parent').close()", True),
        ("tempfile.TemporaryFile(dir='parent').close()", True),
        ("open(os.dup(1), 'w').close()", True),
        ("tempfile.NamedTemporaryFile(dir='parent/real', delete=False)", False),
        ("open('parent/real/model.pt', 'w')", False),
        ("shutil.rmtree('parent')", False),
    ],
)
def test_only_changes_to_the_real_directory_are_rejected(job, statement, is_allowed):
    script = job.spawn(sys.executable, "-c", PROGRAM + statement)
    assert (script.wait() == 0) == is_allowed, job.logs()
    assert ("real job's checkpoint directory" in script.output) != is_allowed
    assert list((job.directory / "parent/real").iterdir()) == []
