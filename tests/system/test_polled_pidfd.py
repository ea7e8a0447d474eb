"""Process supervision on systems without pidfds, where ProcGuard emulates them by polling.

The end-to-end tests block the pidfd system calls with seccomp. The guard is ProcGuard's process supervisor,
and ``procguard-run`` is its torchrun replacement.
"""

from __future__ import annotations

import errno
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from procguard.system import proc
from procguard.system.kernel_calls import pidfd_send_signal, pidfd_wait
from procguard.system.polled_pidfd import poller
from tests.cli.guards import Guard, worker
from tests.guard.processes import lives
from tests.harness.waiting import lines, until

PIDFD_SEND_SIGNAL, PIDFD_OPEN = 424, 434


def seccomp_prefix(call, error=errno.EPERM):
    """Return a command prefix that makes the system call with number ``call`` fail with ``error``."""
    return [sys.executable, "-IS", str(Path(__file__).with_name("block_syscall.py")), str(call), str(error)]


@pytest.mark.parametrize("open_pidfd", [proc.pidfd_open, poller.open], ids=["native", "polled"])
def test_emulated_pidfd_behaves_like_a_real_one(open_pidfd):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        fd = open_pidfd(child.pid)
        assert (proc.pid_of(fd), proc.has_ended(fd)) == (child.pid, False)
        assert pidfd_wait(fd, os.WEXITED | os.WNOHANG) is None
        pidfd_send_signal(fd, signal.SIGKILL)
        assert select.select([fd], [], [], 30)[0] == [fd]
        assert proc.wait_status(pidfd_wait(fd, os.WEXITED | os.WNOWAIT)) == signal.SIGKILL
    assert proc.has_ended(fd)
    with pytest.raises(ProcessLookupError):
        pidfd_send_signal(fd, 0)
    with pytest.raises(ChildProcessError):
        pidfd_wait(fd, os.WEXITED)
    with pytest.raises(ProcessLookupError):
        open_pidfd(child.pid)
    inode = os.fstat(fd).st_ino
    os.close(fd)
    until(lambda: poller.find(inode) is None, "the pipe is released")


@pytest.mark.release
def test_guard_supervises_workers_normally_when_pidfd_system_calls_are_blocked(tmp_path):
    """The guard restarts a killed worker and kills the child process that the worker left behind.

    When the guard is killed, a worker configured to die with it exits. A new guard adopts the other worker,
    which is still running.
    """
    forking = worker("a", ["sh", "-c", "setsid sleep 1000 & echo $! >> children; wait"], working_dir=".")
    workers = [forking, worker("bound", on_supervisor_death="kill")]
    with Guard(tmp_path, workers, monitoring={"zombie_detection": False}) as guard:
        guard.start(at=seccomp_prefix(PIDFD_OPEN, errno.ENOSYS))
        first = guard.until_running()
        [orphan] = guard.until(lambda: lines(tmp_path / "children"), "a has forked")
        os.kill(first["a"], signal.SIGKILL)
        guard.until_recovered()
        second = guard.until_running()
        assert guard.workers()["a"]["last_exit"]["kind"] == "signal"
        assert not lives(int(orphan))
        assert guard.printed.count("psutil") == 1
        guard.kill()
        guard.until(lambda: not lives(second["bound"]), "the bound worker exits with the guard")
        guard.start(at=seccomp_prefix(PIDFD_SEND_SIGNAL))
        guard.until_running()
        assert guard.events("started", "a")[0]["text"] == f"adopted, pid {second['a']}"


@pytest.mark.slow
def test_procguard_run_restarts_a_failed_worker_when_pidfd_open_is_blocked():
    script = 'echo "attempt $TORCHELASTIC_RESTART_COUNT"; test "$TORCHELASTIC_RESTART_COUNT" = 1'
    run = [sys.executable, "-m", "procguard.agent", "--standalone", "--max-restarts=1", "--no-python"]
    command = [*seccomp_prefix(PIDFD_OPEN), *run, "sh", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "attempt 0\nattempt 1\n"), done.stderr
    assert done.stderr.count("psutil") == 1


def test_child_process_gets_its_parents_pid_from_an_inherited_emulated_pidfd():
    monitor = """
import sys
from procguard.system import kernel_calls, proc
print(proc.ProcEntry(kernel_calls.pidfd_from_parent(int(sys.argv[1]))).pid)
"""
    fd = poller.open(os.getpid())
    try:
        output = subprocess.check_output([sys.executable, "-c", monitor, str(fd)], pass_fds=[fd], timeout=60)
    finally:
        os.close(fd)
    assert int(output) == os.getpid()
