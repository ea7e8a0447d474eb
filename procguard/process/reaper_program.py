"""A watchdog that kills workers when their supervisor dies, be it ``procguard-run`` or a guard.

Usage: ``reaper_program.py GUARD_PID GUARD_START_TICKS``

``reaper`` starts this program, in which either supervisor is called the *guard*. Each worker has a unique
*token* in its ``PROCGUARD_START`` environment variable. The guard writes these tokens to this program's
stdin, one per line. When the guard exits, this program kills every process that has one of the tokens, along
with its process group if it is a session leader. It spares a worker's ``LISTENER``, and gives the helpers
that free shared memory time to do so.

The line ``quit`` makes this program exit without killing anything. This program detects the guard's exit by
watching its PID, and ignores EOF on stdin. EOF is unreliable, because a fork of the guard may hold the pipe
open.

This script runs with ``python -I -S`` for fast startup, so it may import only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import sys
import time

VARIABLE = b"PROCGUARD_START="
LISTENER = "listener"
"""The ``PROCGUARD_START`` suffix of a *listener*: a helper that must survive to report a worker's exit."""
QUIT = "quit"
JOB_WIDE_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGXCPU,
    signal.SIGPWR,
    signal.SIGALRM,
)
"""Signals that a terminal or scheduler may send to every process of a job. This program ignores them."""
KEY_LENGTH = 16
"""The length of the token prefix that identifies a worker.

The rest differs for each start. Only each worker's latest token is kept.
"""
POLL_INTERVAL_MS = 50
"""How often to check that the guard is alive if pidfds are unavailable."""
SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434
ROUND_PAUSE_S = 0.02
ROUNDS_MAX = 500
"""The maximum number of /proc scans (about ten seconds). A process that survives them is unkillable."""
TRACKER = re.compile(rb"\0-c\0from [\w.]+\.resource_tracker import main;")
"""Matches the command line of multiprocessing's resource tracker."""
TORCH_MANAGER = re.compile(rb"([^\0]*/)?torch_shm_manager\0")
CLEANER_ROUNDS = 250
"""The number of initial scans (about five seconds) that spare the processes matched by ``is_cleaner``."""


def main(guard: int, start_ticks: int) -> None:
    for number in JOB_WIDE_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    tokens = await_end(guard, start_ticks)
    groups: set[int] = set()
    for count in range(ROUNDS_MAX):
        if not tokens or not kill_all(tokens, groups, spares_cleaners=count < CLEANER_ROUNDS):
            return
        time.sleep(ROUND_PAUSE_S)


def await_end(guard: int, start_ticks: int) -> set[str]:
    """Wait for the guard to exit and return the registered tokens, or an empty set after ``quit``."""
    tokens: dict[str, str] = {}
    unread = b""
    poll = select.poll()
    poll.register(0, select.POLLIN)
    pidfd = pidfd_open(guard)
    if pidfd is not None:
        poll.register(pidfd, select.POLLIN)
    while True:
        # Check whether the guard is dead before draining stdin, so that its last tokens are not missed.
        dead = start_ticks_of(guard) != start_ticks
        dead = dead or pidfd in dict(poll.poll(POLL_INTERVAL_MS if pidfd is None else None))
        while 0 in {fd for fd, _ in poll.poll(0)}:
            chunk = os.read(0, 65536)
            if not chunk:
                poll.unregister(0)
                break
            *lines, unread = (unread + chunk).split(b"\n")
            for line in lines:
                text = line.decode("ascii", "replace")
                if text == QUIT:
                    return set()
                tokens[text[:KEY_LENGTH]] = text
        if dead:
            return set(tokens.values())


def kill_all(tokens: set[str], groups: set[int], *, spares_cleaners: bool) -> bool:
    """Scan /proc once and kill each process that has one of ``tokens`` or is in one of ``groups``.

    Adds the process groups of matching session leaders to ``groups``. Returns whether any process matched.
    """
    me = os.getpid()
    found = False
    for name in os.listdir("/proc"):
        if not name.isdigit() or int(name) == me:
            continue
        pid = int(name)
        with contextlib.suppress(OSError, ValueError):  # already exited, or owned by another user
            pidfd = pidfd_open(pid)
            try:
                if (os.getpgid(pid) in groups and start_ticks_of(pid) >= 0) or carries(pid, tokens):
                    found = True
                    if os.getsid(pid) == pid:
                        groups.add(pid)
                    if not (spares_cleaners and is_cleaner(pid)):
                        kill(pid, pidfd)
            finally:
                if pidfd is not None:
                    os.close(pidfd)
    return found


def is_cleaner(pid: int) -> bool:
    """Return whether the process is a helper that unlinks shared memory after a worker exits."""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        command = file.read()
    return bool(TRACKER.search(command) or TORCH_MANAGER.match(command))


def carries(pid: int, tokens: set[str]) -> bool:
    """Return whether the process's initial environment contains one of ``tokens``."""
    with open(f"/proc/{pid}/environ", "rb") as file:
        content = file.read()
    if VARIABLE not in content:
        return False
    for variable in content.split(b"\0"):
        if variable.startswith(VARIABLE):
            carried = variable[len(VARIABLE) :].decode("ascii", "replace").split(":")
            return carried[-1] != LISTENER and not tokens.isdisjoint(carried)
    return False


def pidfd_open(pid: int) -> int | None:
    """Return a pidfd, or None if the process is gone or pidfds are unavailable."""
    try:
        # This script cannot import ``kernel_calls``, so it has its own fallback.
        return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else call(SYS_PIDFD_OPEN, pid, 0)  # noqa: TID251
    except OSError:
        return None


def kill(pid: int, pidfd: int | None) -> None:
    try:
        if pidfd is None:
            os.kill(pid, signal.SIGKILL)
        elif hasattr(signal, "pidfd_send_signal"):
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)  # noqa: TID251  # as in pidfd_open
        else:
            call(SYS_PIDFD_SEND_SIGNAL, pidfd, signal.SIGKILL, 0, 0)
    except ProcessLookupError:
        pass
    except OSError:  # pidfd_send_signal may be forbidden, e.g. by seccomp
        os.kill(pid, signal.SIGKILL)


def call(number: int, *arguments: int) -> int:
    """Make a raw system call. Raises ``OSError``."""
    import ctypes

    result = int(ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (number, *arguments))))
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def start_ticks_of(pid: int) -> int:
    """Return a process's start time in clock ticks since boot, or -1 if it has exited."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            content = file.read()
        fields = content[content.rindex(b")") + 1 :].split()
        return -1 if fields[0] in b"ZX" else int(fields[19])
    except (FileNotFoundError, ProcessLookupError):
        return -1


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
