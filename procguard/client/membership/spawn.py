"""Spawns a Python process safely while other threads of the trainer may be forking.

``subprocess`` waits for EOF on a pipe to learn whether ``exec`` succeeded. If another thread forks at that
moment, the forked child inherits the pipe, and ``subprocess`` blocks until that child exits. For a data
loader worker, that can take hours. This module uses ``posix_spawn``, which needs no pipe.

``listener_hosts`` starts the trainer's heartbeat process in this way. The new process imports this module
too, so it uses no third-party packages.

``fork`` would break ZeroMQ, and ``multiprocessing`` would import the training script again. A lock that keeps
other threads from forking could deadlock, and would miss forks from C.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from procguard.system.after_fork import close_in_children
from procguard.system.kernel_calls import pidfd_open, pidfd_send_signal, pidfd_wait
from procguard.system.proc import reaped_exit_status, wait_status
from procguard.system.signals import JOB_WIDE_SIGNALS

NO_FD = -1
_FIRST_FD = 3
_POLL_INTERVAL_S = 0.01
_PREAMBLE = (
    "import sys; sys.path[:] = {path!a}; "
    "from procguard.client.membership.spawn import finish_setup; finish_setup(); "
)


class Child:
    """A handle to a spawned process. It tolerates other code reaping the process.

    ``pidfd`` is None if the system does not support pidfds. ``status`` is the wait status, once known.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.status: int | None = None
        self.pidfd: int | None = None
        with suppress(OSError):  # Linux before 5.3, or a sandbox forbids it
            self.pidfd = pidfd_open(pid)
        close_in_children(self)

    def wait(self, timeout_s: float) -> bool:
        """Wait for the process to exit and reap it. Return False on a timeout."""
        deadline = time.monotonic() + timeout_s
        while not self._is_reaped():
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                return False
            self._await_exit(left_s)
        return True

    def kill(self) -> None:
        """Send SIGKILL, through the pidfd if there is one, because the PID may have been reused."""
        with suppress(ProcessLookupError):
            if self.pidfd is None:
                os.kill(self.pid, signal.SIGKILL)
            else:
                pidfd_send_signal(self.pidfd, signal.SIGKILL)

    def close(self) -> None:
        fd, self.pidfd = self.pidfd, None
        if fd is not None:
            os.close(fd)

    def _is_reaped(self) -> bool:
        fd = self.pidfd
        try:
            if fd is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                self.status = status if pid else None
                return bool(pid)
            found = pidfd_wait(fd, os.WEXITED | os.WNOHANG)
            self.status = wait_status(found) if found else None
            return found is not None
        except ChildProcessError:  # reaped by os.wait(), or by the kernel if SIGCHLD is ignored
            self.status = None if fd is None else reaped_exit_status(fd)
            return True

    def _await_exit(self, timeout_s: float) -> None:
        if self.pidfd is None:
            time.sleep(min(_POLL_INTERVAL_S, timeout_s))
            return
        poller = select.poll()
        poller.register(self.pidfd, select.POLLIN)
        poller.poll(timeout_s * 1000)


def spawn_python(
    program: str, arguments: Sequence[str], fds: Sequence[int | None], environ: Mapping[str, str]
) -> Child:
    """Run Python source code in a new process and session, in ``/``, with stdio redirected to /dev/null.

    Signals that a terminal or scheduler sends to a whole job, such as SIGTERM, are initially blocked, so that
    the program has time to install handlers.

    Args:
        arguments: passed to the program as ``sys.argv[2:]``.
        fds: the descriptors to pass. The program gets them from ``inherited_fds``, with ``NO_FD`` for None.

    Raises:
        OSError: the process could not be started.
    """
    numbers = _child_fd_numbers([fd for fd in fds if fd is not None])
    fd_list = ",".join(str(NO_FD if fd is None else numbers[fd]) for fd in fds)
    null = [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_RDWR, 0) for fd in range(_FIRST_FD)]
    pid = os.posix_spawn(
        sys.executable,
        [sys.executable, "-c", _PREAMBLE.format(path=_import_path()) + program, fd_list, *arguments],
        environ,
        file_actions=[*((os.POSIX_SPAWN_DUP2, here, number) for here, number in numbers.items()), *null],
        setsigmask=JOB_WIDE_SIGNALS,
        setsigdef=(signal.SIGPIPE, signal.SIGXFSZ),  # Python ignores these, so restore their defaults
    )
    return Child(pid)


def _import_path() -> list[str]:
    """Return the ``sys.path`` for the new process, so that it imports the same copy of ProcGuard.

    The training script's directory is moved to the end, because a zmq.py or signal.py in it would shadow the
    real module.
    """
    here = os.path.abspath(f"{__file__}/../../../..")
    first, *others = [os.path.abspath(path) for path in sys.path if path]
    return [*([] if here in others else [here]), *others, first]


def _child_fd_numbers(fds: Sequence[int]) -> dict[int, int]:
    """Choose the number that each descriptor will have in the new process.

    The chosen numbers must not overlap with ``fds``. Before glibc 2.29, duplicating a descriptor onto itself
    does not clear close-on-exec. Duplicating it onto another descriptor in ``fds`` would overwrite that one.
    """
    first = _FIRST_FD
    while any(first <= fd < first + len(fds) for fd in fds):
        first += 1
    return {fd: first + place for place, fd in enumerate(fds)}


def finish_setup() -> None:
    """Create a session, change to ``/`` and close unwanted descriptors. Runs first in the new process.

    ``posix_spawn`` has no options to change the directory or to close all other descriptors. Its ``setsid``
    option is missing from some Python builds, such as conda's.
    """
    os.setsid()
    os.chdir("/")
    wanted = {*range(_FIRST_FD), *inherited_fds()}
    with suppress(OSError):  # without /proc, inherited descriptors stay open
        for fd in map(int, os.listdir("/proc/self/fd")):
            if fd not in wanted:
                with suppress(OSError):  # listdir's own descriptor is already closed
                    os.close(fd)


def inherited_fds() -> tuple[int, ...]:
    """Return the descriptors that were passed to this process, in order."""
    return tuple(map(int, sys.argv[1].split(",")))
