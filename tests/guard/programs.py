"""Real processes for monitoring tests. Waits have a deadline, and processes are always cleaned up."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path

from procguard.system.proc import find_stat


def state_letter_of(pid: int) -> str | None:
    """Return the process state (``S``: sleeping, ``Z``: zombie), or None if the process is gone."""
    stat = find_stat(pid)
    return stat.state_code if stat is not None else None


@contextlib.contextmanager
def process(
    program: str,
    *arguments: str,
    env: Mapping[str, str] | None = None,
    output: Path | None = None,
    python: bool = True,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Python or shell program in a new session, and kill its process group on exit."""
    command = [sys.executable, "-S", "-c", program] if python else ["/bin/sh", "-c", program, "sh"]
    with contextlib.ExitStack() as stack:
        sink = stack.enter_context(open(output, "ab")) if output else subprocess.DEVNULL
        with subprocess.Popen(
            [*command, *arguments],
            stdin=subprocess.PIPE,
            stdout=sink,
            stderr=sink,
            env={**os.environ, **(env or {})},
            start_new_session=True,
        ) as started:
            try:
                yield started
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(started.pid, signal.SIGKILL)


@contextlib.contextmanager
def forked_child() -> Iterator[int]:
    """Yield the PID of an idle fork of this process, which holds copies of all open descriptors."""
    ready_read, ready_write = os.pipe()
    with warnings.catch_warnings():
        # The fork of a multithreaded process is intentional.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        os.write(ready_write, b"x")
        while True:
            signal.pause()
    try:
        os.read(ready_read, 1)  # Wait until the child has run its at-fork handlers.
        yield pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(ready_read)
        os.close(ready_write)


WAIT = "import sys; sys.stdin.read()"
SPIN = "while True: pass"
NOTIFY = """
import os, socket, sys
def say(text, fds=()):
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notify.connect(os.environ["NOTIFY_SOCKET"])
    if fds: socket.send_fds(notify, [text.encode()], fds)
    else: notify.send(text.encode())
"""
"""Source code of ``say()``, which sends a message to NOTIFY_SOCKET like sd_notify(3)."""


@contextlib.contextmanager
def no_descriptor_left() -> Iterator[None]:
    """Exhaust this process's file descriptors for the duration of the block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(map(int, os.listdir("/proc/self/fd")))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest, hard))
    filler = []
    try:
        with contextlib.suppress(OSError):
            while True:
                filler.append(os.dup(0))
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in filler:
            os.close(descriptor)
