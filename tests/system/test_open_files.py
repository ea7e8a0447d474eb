"""Raising a process's limit on open files (``RLIMIT_NOFILE``) without affecting its child processes."""

from __future__ import annotations

import subprocess
import sys

from tests.harness.process import REPOSITORY

PROGRAM = """\
import resource, subprocess
from procguard.system.open_files import raise_limit, restore_limit

_, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))
print(raise_limit(300), raise_limit(400), raise_limit(100))
child = subprocess.Popen(["sleep", "60"])
restore_limit(child.pid)
print(resource.prlimit(child.pid, resource.RLIMIT_NOFILE)[0], resource.getrlimit(resource.RLIMIT_NOFILE)[0])
child.kill()
child.wait()
restore_limit(child.pid)
"""


def test_restore_limit_gives_a_child_the_original_limit_while_the_parent_keeps_the_raised_one() -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=REPOSITORY, text=True)
    assert output == "300 400 400\n200 400\n"
