"""Starts a Python program beside the trainer, whatever else the trainer forks at that moment.

``subprocess`` learns from a pipe whether its program could be started, and waits for the end of that pipe. A
child that another thread forks meanwhile holds a copy, and the wait lasts as long as that child lives: hours,
with a data loader. ``posix_spawn`` has no pipe. What it cannot do (another working directory, closing what
was inherited, in some builds of Python a session) the new process does itself, in ``settle_in``, before it
imports anything.

Standard library only, for the new process pays for it as well.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from procguard.system.after_fork import own
from procguard.system.kernel_calls import pidfd_open, pidfd_send_signal, pidfd_wait
from procguard.system.proc import reaped_exit_status, wait_status
from procguard.system.signals import SENT_TO_ALL

NO_FD = -1
_FIRST_FD = 3
_LOOK_INTERVAL_S = 0.01
_FIRST = (
    "import sys; sys.path[:] = {path!a}; "
    "from procguard.client.membership.spawn import settle_in; settle_in(); "
)


class Child:
    """A process that we started, until it is reaped: by ``wait``, or by anybody else in this process.

    ``end_fd`` is readable once it has ended; None where the kernel has no pidfd (before Linux 5.3).
    ``status`` is its wait status, once that is known.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.status: int | None = None
        self.end_fd: int | None = None
        with suppress(OSError):  # Linux before 5.3, or a sandbox forbids it
            self.end_fd = pidfd_open(pid)
        own(self)

    def wait(self, timeout_s: float) -> bool:
        """Whether it ends within this time; it is no zombie then."""
        give_up_at = time.monotonic() + timeout_s
        while not self._is_reaped():
            left_s = give_up_at - time.monotonic()
            if left_s <= 0:
                return False
            self._await_end(left_s)
        return True

    def kill(self) -> None:
        """SIGKILL, and never to another process that has got its pid."""
        with suppress(ProcessLookupError):
            if self.end_fd is None:
                os.kill(self.pid, signal.SIGKILL)
            else:
                pidfd_send_signal(self.end_fd, signal.SIGKILL)

    def close(self) -> None:
        """Let go of its descriptor."""
        fd, self.end_fd = self.end_fd, None
        if fd is not None:
            os.close(fd)

    def _is_reaped(self) -> bool:
        fd = self.end_fd
        try:
            if fd is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                self.status = status if pid else None
                return bool(pid)
            found = pidfd_wait(fd, os.WEXITED | os.WNOHANG)
            self.status = wait_status(found) if found else None
            return found is not None
        except ChildProcessError:  # by os.wait(), or by the kernel where SIGCHLD is ignored
            self.status = None if fd is None else reaped_exit_status(fd)
            return True

    def _await_end(self, timeout_s: float) -> None:
        if self.end_fd is None:
            time.sleep(min(_LOOK_INTERVAL_S, timeout_s))
            return
        poller = select.poll()
        poller.register(self.end_fd, select.POLLIN)
        poller.poll(timeout_s * 1000)


def spawn_python(
    program: str, arguments: Sequence[str], fds: Sequence[int | None], environ: Mapping[str, str]
) -> Child:
    """Run a text of Python in a process and a session of its own, in ``/``, without our standard streams.

    What is sent to all processes of a job waits there until it has decided what to do about it.

    Args:
        arguments: ``sys.argv[2:]`` of it.
        fds: what it inherits. ``sys.argv[1]`` names their numbers there, in this order; None is -1.

    Raises:
        OSError: it could not be started.
    """
    numbers = _numbers_there([fd for fd in fds if fd is not None])
    there = ",".join(str(NO_FD if fd is None else numbers[fd]) for fd in fds)
    null = [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_RDWR, 0) for fd in range(_FIRST_FD)]
    pid = os.posix_spawn(
        sys.executable,
        [sys.executable, "-c", _FIRST.format(path=_import_path()) + program, there, *arguments],
        environ,
        file_actions=[*((os.POSIX_SPAWN_DUP2, here, number) for here, number in numbers.items()), *null],
        setsigmask=SENT_TO_ALL,
        setsigdef=(signal.SIGPIPE, signal.SIGXFSZ),  # which Python ignores
    )
    return Child(pid)


def _import_path() -> list[str]:
    """Where we find modules, so that the new process finds the same ones, and this very ProcGuard.

    What comes first here comes last there: it is the folder of the trainer's script, where a zmq.py or
    signal.py may lie.
    """
    here = os.path.abspath(f"{__file__}/../../../..")
    first, *others = [os.path.abspath(path) for path in sys.path if path]
    return [*([] if here in others else [here]), *others, first]


def _numbers_there(fds: Sequence[int]) -> dict[int, int]:
    """Numbers for these descriptors in the new process, none of which is one of theirs here.

    Duplicating a descriptor onto itself keeps it open only since glibc 2.29, and onto another loses that one.
    """
    first = _FIRST_FD
    while any(first <= fd < first + len(fds) for fd in fds):
        first += 1
    return {fd: first + place for place, fd in enumerate(fds)}


def settle_in() -> None:
    """In the new process, before anything else: do what ``posix_spawn`` could not.

    A session of its own belongs to that: Pythons that are built for an old glibc, as those of conda are, know
    no ``setsid`` there.
    """
    os.setsid()
    os.chdir("/")
    wanted = {*range(_FIRST_FD), *inherited_fds()}
    with suppress(OSError):  # no /proc: what is not ours stays open
        for fd in map(int, os.listdir("/proc/self/fd")):
            if fd not in wanted:
                with suppress(OSError):  # the one that listed them
                    os.close(fd)


def inherited_fds() -> tuple[int, ...]:
    """In the new process: the descriptors it was given, in order."""
    return tuple(map(int, sys.argv[1].split(",")))
