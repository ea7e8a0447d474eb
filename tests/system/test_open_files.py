"""A server raises its open file limit and restores the original limit for its children."""

from __future__ import annotations

import subprocess
import sys

from tests.lighthouse.running import REPOSITORY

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


def test_the_raised_limit_is_not_passed_on_to_children() -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=REPOSITORY, text=True)
    assert output == "300 400 400\n200 400\n"
