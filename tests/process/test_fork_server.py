"""A protected fork server survives SIGTERM, and its children do not."""

from __future__ import annotations

import subprocess
import sys

from tests.harness.process import REPOSITORY

PROGRAM = """
import os, signal
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from procguard.process import fork_server

context = get_context("forkserver")
context.set_forkserver_preload(["json"])
fork_server.protect()
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
with ProcessPoolExecutor(1, context) as pool:
    server = pool.submit(os.getppid).result()
    os.kill(server, signal.SIGTERM)
    assert pool.submit(signal.getsignal, signal.SIGTERM).result() is signal.SIG_DFL
with ProcessPoolExecutor(1, context) as pool:
    assert pool.submit(os.getppid).result() == server
for _ in range(30):  # the signal can arrive before the child has restored its handler
    child = context.Process(target=signal.pause, daemon=True)
    child.start()
    child.terminate()
    child.join(20)
    code = child.exitcode
    child.kill()
    assert code == -signal.SIGTERM
"""


def test_the_server_survives_sigterm_and_exits_with_its_clients():
    # The server holds the pipe, so this also waits for its exit.
    command = [sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
