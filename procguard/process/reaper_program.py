"""``reaper_program.py PID START_TICKS``: ends workers that must not outlive their guard, once it has died.

It waits for the guard's pidfd, by whatever death that becomes readable, and then kills whatever carries the
token of one of those workers, with the sessions that they lead. Its stdin tells it the tokens, a line each,
each before the process exists that will carry it; the line ``quit`` says that the guard ends in good order.
The end of stdin says nothing: a fork of the guard may hold the other end.

It is run as a file of its own, isolated and without site packages, so that it starts in ten milliseconds and
holds little memory: standard library only, and nothing of ProcGuard.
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
"""The last token of one that ends by itself, after it has told a lighthouse of its trainer's death."""
QUIT = "quit"
SENT_TO_ALL = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""As in ``procguard.system.signals``."""
KEY_LENGTH = 16
"""A token's first half is the worker's own: a newer token replaces the one before it."""
POLL_INTERVAL_MS = 50
"""Without pidfds. This program cannot import psutil, so it reads /proc directly."""
ROUND_PAUSE_S = 0.02
ROUNDS_MAX = 500
"""Ten seconds. What even then has not died is in a system call that nothing ends."""
TRACKER = re.compile(rb"\0-c\0from [\w.]+\.resource_tracker import main;")
TORCH_MANAGER = re.compile(rb"([^\0]*/)?torch_shm_manager\0")
"""The command lines of processes that remove shared memory. See ``procguard.process.cleaners``."""
CLEANER_ROUNDS = 250
"""They are spared for five seconds."""


def main(guard: int, start_ticks: int) -> None:
    """Wait for the guard's end."""
    for number in SENT_TO_ALL:
        signal.signal(number, signal.SIG_IGN)
    tokens = await_end(guard, start_ticks)
    groups: set[int] = set()
    for count in range(ROUNDS_MAX):
        if not tokens or not kill_all(tokens, groups, spares_cleaners=count < CLEANER_ROUNDS):
            return
        time.sleep(ROUND_PAUSE_S)


def await_end(guard: int, start_ticks: int) -> set[str]:
    """Return when the guard is dead, with the tokens of those that must die too; none if it said quit."""
    tokens: dict[str, str] = {}
    unread = b""
    poll = select.poll()
    poll.register(0, select.POLLIN)
    pidfd = pidfd_open(guard)
    if pidfd is not None:
        poll.register(pidfd, select.POLLIN)
    while True:
        # The guard first, the pipe after it: what was written before the death is then read for sure.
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
    """Run one round, and return whether it found a process. ``groups`` collects those that they lead."""
    me, found = os.getpid(), False
    for name in os.listdir("/proc"):
        if not name.isdigit() or int(name) == me:
            continue
        pid = int(name)
        with contextlib.suppress(OSError, ValueError):  # gone meanwhile, or another user's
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
    """Whether the process removes shared memory once the others have exited."""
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
    """Of the kernel."""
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
