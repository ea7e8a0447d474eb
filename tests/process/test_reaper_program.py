"""The reaper, a helper process that kills the workers when the guard (their process supervisor) dies.

These tests run the reaper without a real guard. See ``test_adoption`` for end-to-end tests.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from procguard.process import reaper_program as reaper
from procguard.process import records
from procguard.process.reaper import PROGRAM
from procguard.system import proc
from procguard.wire.guard_messages import LISTENER_TAG, PROCESS_TAGS_VARIABLE
from tests.guard.processes import SLEEP_FOREVER, lives, process
from tests.harness.waiting import until

KEY = secrets.token_hex(8)  # Unique, so that parallel tests do not find each other's processes.
TOKEN, NEWER = KEY + "a" * 16, KEY + "b" * 16
TIMEOUT_S = 20.0


@contextmanager
def running_reaper(guard: int, ticks: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run a reaper that watches the process with PID ``guard`` and start time ``ticks``."""
    command = [sys.executable, "-I", "-S", str(PROGRAM), str(guard), str(ticks)]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as running:
        try:
            yield running
        finally:
            running.kill()


def ticks_of(pid: int) -> int:
    stat = proc.find_stat(pid)
    assert stat is not None
    return stat.start_ticks


def test_reaper_and_guard_use_the_same_constants_and_process_start_times() -> None:
    """The reaper is a standalone script, so it duplicates the guard's constants and /proc parsing."""
    assert PROCESS_TAGS_VARIABLE.encode() + b"=" == reaper.VARIABLE
    assert reaper.LISTENER == LISTENER_TAG
    assert reaper.KEY_LENGTH == records.KEY_LENGTH
    assert reaper.start_ticks_of(os.getpid()) == ticks_of(os.getpid())
    assert reaper.start_ticks_of(2**22 + 1) == -1


def test_reaper_kills_workers_if_the_guard_is_already_dead() -> None:
    with process(SLEEP_FOREVER, TOKEN) as worker, running_reaper(os.getpid(), 1) as late:
        assert late.stdin is not None
        late.stdin.write(f"{TOKEN}\n".encode())
        late.stdin.close()
        assert late.wait(TIMEOUT_S) == 0
        assert worker.wait(TIMEOUT_S) < 0


def test_reaper_kills_workers_on_a_python_build_without_pidfd_functions() -> None:
    program = (
        "import os, runpy, signal, sys; del sys.argv[0];"
        "vars(os).pop('pidfd_open', None); vars(signal).pop('pidfd_send_signal', None);"
        "runpy.run_path(sys.argv[0], run_name='__main__')"
    )
    with process(SLEEP_FOREVER, TOKEN) as worker, process(SLEEP_FOREVER) as guard:
        command = [sys.executable, "-I", "-S", "-c", program, str(PROGRAM), str(guard.pid)]
        with subprocess.Popen([*command, str(ticks_of(guard.pid))], stdin=subprocess.PIPE) as running:
            assert running.stdin is not None
            running.stdin.write(f"{TOKEN}\n".encode())
            running.stdin.close()
            guard.kill()
            assert running.wait(TIMEOUT_S) == 0
        assert worker.wait(TIMEOUT_S) < 0


def test_reaper_spares_an_earlier_run_of_a_worker_and_kills_nothing_after_quit() -> None:
    """The reaper leaves a worker process alive in two cases.

    In the first, the guard dies after it has registered a newer run of the same worker. In the second, the
    guard sends QUIT, which makes the reaper exit.
    """
    with process(SLEEP_FOREVER, TOKEN) as old, process(SLEEP_FOREVER) as guard:
        with running_reaper(guard.pid, ticks_of(guard.pid)) as first:
            assert first.stdin is not None
            first.stdin.write(f"{TOKEN}\n{NEWER}\n".encode())
            first.stdin.close()  # Closing the reaper's stdin does not make it kill workers.
            guard.kill()
            assert first.wait(TIMEOUT_S) == 0
        with running_reaper(os.getpid(), ticks_of(os.getpid())) as second:
            assert second.stdin is not None
            second.stdin.write(f"{TOKEN}\n{reaper.QUIT}\n".encode())
            second.stdin.flush()
            assert second.wait(TIMEOUT_S) == 0
        assert lives(old.pid)


def test_reaper_survives_sigterm_and_still_kills_workers_when_the_guard_dies() -> None:
    with process(SLEEP_FOREVER, TOKEN) as worker, process(SLEEP_FOREVER) as guard:
        with running_reaper(guard.pid, ticks_of(guard.pid)) as running:
            assert running.stdin is not None

            def ignores_sigterm() -> bool:
                with open(f"/proc/{running.pid}/status") as status:
                    line = next(line for line in status if line.startswith("SigIgn"))
                # In the SigIgn mask, bit 14 is SIGTERM (signal 15).
                return bool(int(line.split()[1], 16) & 1 << 14)

            until(ignores_sigterm, "the reaper ignores SIGTERM")
            running.terminate()
            running.stdin.write(f"{TOKEN}\n".encode())
            running.stdin.flush()
            guard.kill()
            assert running.wait(TIMEOUT_S) == 0
        assert worker.wait(TIMEOUT_S) < 0
