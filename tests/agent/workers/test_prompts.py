"""A debugger on a terminal, under the real launcher."""

from __future__ import annotations

import os
import subprocess
import termios
import time

import pytest

from tests.harness.job import PROCGUARD_RUN
from tests.harness.process import Process

pytestmark = pytest.mark.slow

SCRIPT = """
from procguard.client import report_progress
report_progress(1)
breakpoint()
print("continued")
"""
TIMEOUT_S = 5


@pytest.fixture
def prompt(job):
    """Yield a launcher whose worker waits at its prompt, and the two ends of their terminal."""
    keyboard, terminal = os.openpty()
    command = (
        *PROCGUARD_RUN,
        "--max-restarts=3",
        f"--progress-timeout={TIMEOUT_S}",
        job.write("train.py", SCRIPT),
    )
    with (job.directory / "log").open("w") as log:
        launcher = Process(subprocess.Popen(command, stdin=terminal, stdout=log, stderr=log), log.name)
    job.processes.append(launcher)
    launcher.expect(r"\(Pdb\)")
    yield launcher, keyboard, terminal
    os.close(keyboard)
    os.close(terminal)


def test_a_prompt_is_no_hang_and_quitting_ends_the_launch(prompt):
    launcher, keyboard, _ = prompt
    time.sleep(TIMEOUT_S + 2)
    os.write(keyboard, b"quit\ny\n")
    assert launcher.wait(60) == 1
    assert launcher.output.count("(Pdb)") == 1 and "hung" not in launcher.output


def test_the_terminal_is_restored_if_the_worker_is_stopped_at_its_prompt(prompt):
    launcher, keyboard, terminal = prompt
    os.write(keyboard, b"import tty; tty.setcbreak(0); print('changed')\n")
    launcher.expect("changed")
    launcher.terminate()
    assert launcher.wait() == 143
    assert termios.tcgetattr(terminal)[3] & termios.ECHO
