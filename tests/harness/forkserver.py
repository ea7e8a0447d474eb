"""A fork server that starts many processes but imports slow modules such as torch only once.

It forks a child for each JSON line on stdin: ``{"args": [...], "env": {...}, "log": path}``. On stdout it
prints ``{"pid": ...}`` when a child starts and ``{"pid": ..., "code": ...}`` when it exits. When stdin
closes, it kills the remaining children.
"""

from __future__ import annotations

import faulthandler
import gc
import json
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, LONG_DEADLINE_S, until

Main = Callable[[list[str]], Any]
"""A child's entry point, called with its ``args``."""
END = b"\0"


class Child:
    """The PID and exit code of a forked process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.code: int | None = None

    def poll(self) -> int | None:
        return self.code


class ForkServer:
    """A handle to the fork server, a ``python -m module`` process that calls ``serve``."""

    def __init__(self, *module: str, **variables: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", *module],
            cwd=REPOSITORY,
            env={**os.environ, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._started: list[Child] = []
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def fork(self, args: list[str], environ: dict[str, str], log: Path) -> Child:
        assert self._process.stdin is not None
        print(
            json.dumps({"args": args, "env": environ, "log": str(log)}), file=self._process.stdin, flush=True
        )
        until(lambda: self._started or self._process.poll() is not None, "a fork", LONG_DEADLINE_S)
        assert self._started, f"the fork server exited with {self._process.returncode}"
        return self._started.pop()

    def _read(self) -> None:
        assert self._process.stdout is not None
        running: dict[int, Child] = {}  # only running children, because the kernel reuses pids
        for line in self._process.stdout:
            event = json.loads(line)
            if "code" in event:
                running.pop(event["pid"]).code = event["code"]
            elif "pid" in event:
                running[event["pid"]] = Child(event["pid"])
                self._started.append(running[event["pid"]])
        for child in running.values():  # the server kills them as it exits
            child.code = -signal.SIGKILL

    def close(self) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        if not self._process.stdin.closed:
            with suppress(BrokenPipeError), self._process.stdin as requests:
                requests.write(END.decode())  # a fork of this process may keep the pipe open
        self._process.wait(DEADLINE_S)
        self._reader.join(DEADLINE_S)
        self._process.stdout.close()


# --- Code that runs in the fork server ---


def emit(**fields: Any) -> None:
    os.write(1, json.dumps(fields).encode() + b"\n")


def start(request: dict[str, Any], main: Main) -> int:
    """Fork a child and return its PID. The child exits through normal interpreter shutdown."""
    pid = os.fork()
    if pid:
        return pid
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.environ.update(request["env"])
    log = os.open(request["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    nothing = os.open(os.devnull, os.O_RDONLY)
    for target, source in ((0, nothing), (1, log), (2, log)):
        os.dup2(source, target)
    faulthandler.dump_traceback_later(LONG_DEADLINE_S / 2, file=2)  # shows where a stuck child is
    sys.exit(main(request["args"]))


def reap(children: set[int]) -> None:
    """Reap and report each child that has exited."""
    for pid in tuple(children):
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            children.remove(pid)
            emit(pid=pid, code=os.waitstatus_to_exitcode(status))


def serve(main: Main) -> None:
    """Fork a child for each request until stdin closes."""
    gc.freeze()  # otherwise each child's first collection would copy all shared pages
    woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wake)
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    children: set[int] = set()
    lines = b""
    while True:
        ready, _, _ = select.select([0, woken], [], [])
        if woken in ready:
            os.read(woken, 1 << 16)
            reap(children)
        if 0 in ready:
            piece = os.read(0, 1 << 16)
            if not piece or piece.endswith(END):
                break
            *requests, lines = (lines + piece).split(b"\n")
            for request in requests:
                pid = start(json.loads(request), main)
                children.add(pid)
                emit(pid=pid)
    for pid in children:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
