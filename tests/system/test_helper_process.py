"""``HelperProcess``, which runs a Python module as a child process (the helper) and can restart it.

A helper must exit when its parent process does.
"""

from __future__ import annotations

import errno
import signal
import subprocess
import sys
import threading
from contextlib import closing

import psutil
import pytest

from procguard.system import helper_process
from procguard.system.helper_process import HelperProcess
from tests.harness.waiting import until

HELPER = """\
import os, signal, sys, time
if "linger" in sys.argv:
    from procguard.system.helper_process import linger_after_parent_exit
    linger_after_parent_exit(0.1)
if "ignore" in sys.argv:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open("starts", "a") as file:
    file.write(f"{os.getpid()}\\n")
sys.exit(3) if "exit" in sys.argv else time.sleep(1000)
"""


@pytest.fixture
def wait_for_starts(tmp_path, monkeypatch):
    """Create the module ``helper``, and return a function that waits for N starts and returns the PIDs."""
    monkeypatch.setattr(helper_process, "RESTART_INTERVAL_S", 0.0)
    (tmp_path / "helper.py").write_text(HELPER)
    (path := tmp_path / "starts").touch()

    def wait(count):
        until(lambda: len(path.read_text().split()) >= count, f"{count} starts")
        return [int(pid) for pid in path.read_text().split()]

    return wait


def has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("mode", ["default", "linger"])
def test_helper_suspended_by_sigstop_still_exits_when_its_parent_is_killed(tmp_path, wait_for_starts, mode):
    """This holds both by default and for a helper that requested a short delay before exiting."""
    program = (
        "from procguard.system.helper_process import HelperProcess\n"
        f"helper = HelperProcess('helper', {mode!r}, cwd={str(tmp_path)!r}); input()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as parent:
        helper = psutil.Process(wait_for_starts(1)[0])
        assert helper.cmdline()[1:] == ["-m", "helper", mode]
        helper.suspend()
        parent.kill()
    until(lambda: has_exited(helper), "the helper exits")


def test_a_helper_outlives_the_thread_that_created_it(tmp_path, wait_for_starts):
    helpers = []
    thread = threading.Thread(
        target=lambda: (helpers.append(HelperProcess("helper", cwd=tmp_path)), wait_for_starts(1))
    )
    thread.start()
    thread.join()
    helpers[0].close()
    assert helpers[0].process.returncode == -signal.SIGTERM


def test_close_kills_a_helper_that_ignores_sigterm(tmp_path, wait_for_starts, monkeypatch):
    monkeypatch.setattr(helper_process, "STOP_TIMEOUT_S", 0.1)
    with closing(HelperProcess("helper", "ignore", cwd=tmp_path)) as helper:
        helper.keep_running("the helper", 0.0)
        (pid,) = wait_for_starts(1)
    assert (helper.process.pid, helper.process.returncode) == (pid, -signal.SIGKILL)


def test_helper_that_exits_with_an_error_code_is_restarted(tmp_path, wait_for_starts, caplog):
    with closing(HelperProcess("helper", "exit", cwd=tmp_path)) as helper:
        helper.keep_running("the helper", 0.0)
        wait_for_starts(3)
    assert "exited with code 3" in caplog.text


def test_only_if_killed_option_prevents_restarting_a_helper_that_exits_with_an_error_code(
    tmp_path, wait_for_starts
):
    with closing(HelperProcess("helper", "exit", cwd=tmp_path)) as helper:
        first = helper.process
        helper.keep_running("the helper", 0.0, only_if_killed=True)
        # Wait for the restart loop to return, by queuing a no-op on its thread.
        helper._thread.submit(lambda: None).result(60)
        assert helper.process is first


def test_restart_of_a_killed_helper_is_retried_if_spawning_it_fails_with_enomem(
    tmp_path, wait_for_starts, monkeypatch
):
    popen, errors = subprocess.Popen, [OSError(errno.ENOMEM, "Cannot allocate memory")]

    def fail_once(*arguments, **options):
        if errors:
            raise errors.pop()
        return popen(*arguments, **options)

    with closing(HelperProcess("helper", cwd=tmp_path)) as helper:
        helper.keep_running("the helper", 0.0, only_if_killed=True)
        wait_for_starts(1)
        monkeypatch.setattr(subprocess, "Popen", fail_once)
        helper.process.kill()
        wait_for_starts(2)
    assert not errors
