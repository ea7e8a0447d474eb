"""Where a hung worker hangs: the Python stacks of its threads, taken before it is killed.

Two ways, in this order, each within a bounded time:

1. ``py-spy dump``, if it is installed: needs nothing from the worker.
2. A signal, upon which the worker's ``faulthandler`` writes its stacks to its stderr. Only to a process
   that has asked for it by ``X_PROCGUARD_STACK_SIGNAL=<number>`` on ``NOTIFY_SOCKET``
   (``procguard.client.stack_dumps`` does), and only while the kernel says that it catches that signal: a
   signal to a program that does not expect it would kill it, or make it do something else that SIGUSR1
   means to it.

What neither way tells, ``threads`` does: what each thread sleeps in, as the kernel sees it.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from procguard.process.health.process_tree import descendants
from procguard.system import proc
from procguard.system.fork_lock import fork_lock

STACKS_BYTES_MAX = 64 << 10
PY_SPY_TIMEOUT_S = 5.0
SIGNAL_TIMEOUT_S = 2.0
POLL_S = 0.02
SETTLED_POLLS = 5
"""The stacks are complete when stderr has not grown for so many looks."""
PROCESSES_MAX = 3
"""A worker may be a shell around the program that hangs: so many of its processes are asked."""
THREADS_COUNT_MAX = 64
_COMMAND_LINE = re.compile(r"\A(Process [^:\n]*):(?:.*?\n(?=Python v)|[^\n]*\n)", re.DOTALL)
"""How py-spy begins. It may hold secrets, and several lines, and a report is made to be shown to others."""


@dataclass(frozen=True, slots=True)
class Stacks:
    """The text, and by what it was taken; empty text: ``by`` says why there is none."""

    text: str
    by: str


def take_stacks(pid: int, stack_signals: Sequence[tuple[int, int]] = ()) -> Stacks:
    """The stacks of this worker's processes.

    Args:
        pid: the worker's first process.
        stack_signals: pid and signal number of its processes that write their stacks when asked.
    """
    wanting = []
    if (tool := find_py_spy()) is not None:
        texts = _by_py_spy(tool, pid)
        if texts:
            return Stacks(_bounded("\n".join(texts)), "py-spy")
        wanting.append("py-spy could not read its processes")
    else:
        wanting.append("py-spy is not installed")
    for sender, number in stack_signals[:PROCESSES_MAX]:
        if text := _by_signal(sender, number):
            return Stacks(_bounded(text), "faulthandler")
        wanting.append(f"process {sender} wrote no stack trace after signal {number}")
    if not stack_signals:
        wanting.append("the worker did not call procguard.client.stack_dumps.write_stacks_when_asked()")
    return Stacks("", "; ".join(wanting))


def threads(pid: int) -> list[dict[str, Any]]:
    """Where the kernel says each thread is: its name, state and the function it sleeps in."""
    found = []
    with contextlib.suppress(OSError):  # no descriptor is left
        for thread in sorted(proc.threads_of(pid))[:THREADS_COUNT_MAX]:
            entry = f"{pid}/task/{thread}"
            stat_content = proc.read_entry(f"{entry}/stat")
            found.append(
                {
                    "thread": thread,
                    "name": _text(f"{entry}/comm"),
                    "state": proc.parse_stat(stat_content).letter if stat_content else "?",
                    "sleeps_in": _text(f"{entry}/wchan"),
                }
            )
    return found


def _text(path: str) -> str:
    return (proc.read_entry(path) or b"").decode(errors="replace").strip()


def find_py_spy() -> str | None:
    """On the path, or beside this interpreter, where pip puts it."""
    beside = Path(sys.executable).with_name("py-spy")
    return shutil.which("py-spy") or (str(beside) if os.access(beside, os.X_OK) else None)


def _by_py_spy(tool: str, pid: int) -> list[str]:
    deadline = time.monotonic() + PY_SPY_TIMEOUT_S
    texts = []
    for each in [pid, *descendants(pid)][:PROCESSES_MAX]:
        # No permission, too late: then without.
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            texts.append(
                _output_of([tool, "dump", "--pid", str(each)], max(deadline - time.monotonic(), 0.1))
            )
    return [_COMMAND_LINE.sub(r"\1\n", text) for text in texts if text.strip()]


def _output_of(command: Sequence[str], timeout_s: float) -> str:
    """As ``subprocess.run``, but for the lock. Raises ``OSError`` or ``SubprocessError``."""
    with fork_lock:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    with process:
        try:
            output, _ = process.communicate(timeout=timeout_s)
        finally:
            process.kill()
    return "" if process.returncode else output.decode(errors="replace")


def _by_signal(pid: int, number: int) -> str:
    """What the process adds to its stderr, which must be a file, upon the signal."""
    if number not in signal.valid_signals():
        return ""
    try:
        if not proc.catches(pid, number):
            return ""
        stderr = f"/proc/{pid}/fd/2"
        if not stat.S_ISREG(os.stat(stderr).st_mode):
            return ""
        with open(stderr, "rb") as file:
            start = file.seek(0, os.SEEK_END)
            os.kill(pid, number)
            _wait_until_settled(lambda: os.fstat(file.fileno()).st_size, start)
            file.seek(start)
            return file.read(STACKS_BYTES_MAX).decode(errors="replace")
    except OSError:  # it has just ended, or is not ours to read
        return ""


def _wait_until_settled(size: Callable[[], int], start: int) -> None:
    deadline = time.monotonic() + SIGNAL_TIMEOUT_S
    last, still = start, 0
    while time.monotonic() < deadline and not (last > start and still >= SETTLED_POLLS):
        time.sleep(POLL_S)
        now = size()
        last, still = now, still + 1 if now == last else 0


def _bounded(text: str) -> str:
    return text if len(text) <= STACKS_BYTES_MAX else text[:STACKS_BYTES_MAX] + "\n... (cut)"
