"""``reaper_program.py PID START_TICKS``: kills workers that must not outlive their guard.

The program waits on the guard's pidfd, which becomes readable however the guard exits. It then kills every
process that has a registered token in its environment. If such a process is a session leader, its whole
process group is killed too.

A token is the unique ID of one start of a worker. Before each start, the guard registers the token by writing
it to this program's stdin as one line. The line ``quit`` announces a graceful shutdown. End of file is not
used as a signal, because a fork of the guard may hold the pipe open.

This file runs in isolated mode without site packages, so that it starts in 10 ms and uses little memory. It
may import only the standard library.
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
"""A process whose ``PROCGUARD_START`` ends with this word is a trainer's listener (its monitor process).
The reaper ignores a listener's tokens, because a listener exits after it reports the trainer's exit."""
QUIT = "quit"
SENT_TO_ALL = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""The signals that a terminal or a scheduler sends to every process of a job. The reaper ignores them."""
KEY_LENGTH = 16
"""The length of the token prefix that identifies the worker. Only each worker's latest token is kept."""
POLL_INTERVAL_MS = 50
"""The polling interval without pidfds. This program cannot import psutil, so it reads /proc directly."""
ROUND_PAUSE_S = 0.02
ROUNDS_MAX = 500
"""Enough kill rounds (scans of /proc that kill what they find) for ten seconds. A process that survives this
long is stuck in an uninterruptible system call."""
TRACKER = re.compile(rb"\0-c\0from [\w.]+\.resource_tracker import main;")
"""The command line of multiprocessing's resource tracker, which removes shared memory."""
TORCH_MANAGER = re.compile(rb"([^\0]*/)?torch_shm_manager\0")
"""The command line of PyTorch's helper that removes shared memory. See ``procguard.process.orphans``."""
CLEANER_ROUNDS = 250
"""The number of kill rounds (five seconds) that skip the processes that remove shared memory."""


def main(guard: int, start_ticks: int) -> None:
    """Wait for the guard to exit, then kill its registered workers."""
    for number in SENT_TO_ALL:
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
        # Check the guard before the pipe, so that everything it wrote before exiting is read.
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
    """Kill each process that has one of ``tokens`` or is in one of ``groups``, and return whether any exist.

    The process group of each session leader that is found is added to ``groups``.
    """
    me, found = os.getpid(), False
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
    """Whether the process is a helper that removes shared memory after a worker's other processes exit."""
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        command = file.read()
    return bool(TRACKER.search(command) or TORCH_MANAGER.match(command))


def carries(pid: int, tokens: set[str]) -> bool:
    """Whether one of these tokens is in the environment that the process was started with."""
    with open(f"/proc/{pid}/environ", "rb") as file:
        content = file.read()
    for variable in content.split(b"\0") if VARIABLE in content else ():
        if variable.startswith(VARIABLE):
            carried = variable[len(VARIABLE) :].decode("ascii", "replace").split(":")
            return carried[-1] != LISTENER and not tokens.isdisjoint(carried)
    return False


def pidfd_open(pid: int) -> int | None:
    """Return a pidfd, or None if the process is gone or pidfds are unavailable."""
    try:
        return os.pidfd_open(pid) if hasattr(os, "pidfd_open") else call(434, pid, 0)
    except OSError:
        return None


def kill(pid: int, pidfd: int | None) -> None:
    """Send SIGKILL, through the pidfd if possible."""
    try:
        if pidfd is None:
            os.kill(pid, signal.SIGKILL)
        elif hasattr(signal, "pidfd_send_signal"):
            signal.pidfd_send_signal(pidfd, signal.SIGKILL)
        else:
            call(424, pidfd, signal.SIGKILL, 0, 0)
    except ProcessLookupError:
        pass
    except OSError:  # pidfd_send_signal is blocked
        os.kill(pid, signal.SIGKILL)


def call(number: int, *arguments: int) -> int:
    """Make a raw system call. Raises ``OSError``."""
    import ctypes

    result = int(ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (number, *arguments))))
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


def start_ticks_of(pid: int) -> int:
    """When a process started, in clock ticks since boot; -1 when it has exited."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            content = file.read()
        fields = content[content.rindex(b")") + 1 :].split()
        return -1 if fields[0] in b"ZX" else int(fields[19])
    except (FileNotFoundError, ProcessLookupError):
        return -1


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
