"""An exit handler learns how the script has ended, and agrees with the real exit status."""

from __future__ import annotations

import sys

import pytest

HEAD = """
import atexit, contextlib, sys
from procguard.client.script_exit import replace_exit_status, script_exit
atexit.register(lambda: print(script_exit.ending().name))
script_exit.watch()
script_exit.watch_raised_exits()
"""


@pytest.mark.parametrize(
    ("tail", "ending", "status"),
    [
        ("", "SUCCESS", 0),
        ("sys.exit()", "SUCCESS", 0),
        ("with contextlib.suppress(SystemExit): sys.exit(1)", "SUCCESS", 0),
        ("1 / 0", "FAILURE", 1),
        ("sys.exit(3)", "FAILURE", 3),
        ("exit('a message')", "FAILURE", 1),
        ("raise SystemExit(1)", "FAILURE", 1),
        ("raise SystemExit(print(end=''))", "SUCCESS", 0),
        ("try: sys.exit(0)\nexcept SystemExit as error: error.code = 4; raise", "FAILURE", 4),
        ("atexit.register(replace_exit_status, 5)", "SUCCESS", 5),
    ],
)
def test_only_a_certain_success_counts_as_one(job, tail, ending, status):
    process = job.spawn(sys.executable, job.write("script.py", HEAD + tail))
    assert process.wait() == status
    assert process.stdout.text.strip() == ending
