"""Collects the Python stack traces of another process, to diagnose a hung worker.

``py-spy`` is preferred, because it needs no cooperation from the process. The fallback is a signal that makes
the process's ``faulthandler`` dump its stacks, which works even while a thread holds the GIL. The signal is
sent only to processes that have a handler for it.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from procguard.process.health.process_tree import descendants
from procguard.system import proc
from procguard.system.fork_lock import fork_lock

STACKS_BYTES_MAX = 64 << 10
PY_SPY_TIMEOUT_S = 5.0
SIGNAL_TIMEOUT_S = 2.0
POLL_S = 0.005
PROCESSES_MAX = 3
"""The maximum number of processes to dump per worker. A worker may run Python under a wrapper script."""
THREADS_COUNT_MAX = 64
_COMMAND_LINE = re.compile(r"\A(Process [^:\n]*):(?:.*?\n(?=Python v)|[^\n]*\n)", re.DOTALL)
"""Matches the command line in py-spy's output. It is removed, because it may contain secrets."""


class Stacks(NamedTuple):
    """Stack traces and the name of the tool that collected them, or empty text and an error message."""

    text: str
    by: str


def take_stacks(pid: int, stack_signals: Sequence[tuple[int, int]] = ()) -> Stacks:
    """Return a worker's stacks.

    ``stack_signals`` holds a ``(pid, signal)`` pair for each process that dumps its stacks to stderr when it
    receives that signal.
    """
    tool = find_py_spy()
    text = _by_py_spy(tool, pid) if tool else ""
    if text:
        return Stacks(
            text[:STACKS_BYTES_MAX] + ("\n... (cut)" if len(text) > STACKS_BYTES_MAX else ""), "py-spy"
        )
    problems = ["py-spy could not read its processes" if tool else "py-spy is not installed"]
    for sender, signum in stack_signals[:PROCESSES_MAX]:
        if text := dump_via_signal(sender, signum, f"/proc/{sender}/fd/2", quiet_s=0.1)[:STACKS_BYTES_MAX]:
            return Stacks(text, "faulthandler")
        problems.append(f"process {sender} wrote no stack trace after signal {signum}")
    if not stack_signals:
        problems.append("the worker did not call procguard.client.stack_dumps.write_stacks_when_asked()")
    return Stacks("", "; ".join(problems))


def dump_via_signal(pid_or_tid: int, signum: int, path: str | Path, quiet_s: float = POLL_S) -> str:
    """Send a signal, and return the stack dump that its handler appends to the regular file ``path``.

    The dump is considered complete once the handler has returned and the file has not grown for ``quiet_s``
    seconds.
    """
    data = b""
    with suppress(OSError):  # the process has exited, or belongs to another user
        if (
            signum in signal.valid_signals()
            and proc.signal_in_mask(pid_or_tid, signum)
            and os.path.isfile(path)
        ):
            with open(path, "rb") as file:
                file.seek(0, os.SEEK_END)
                os.kill(pid_or_tid, signum)
                grew_at = time.monotonic()
                deadline = grew_at + SIGNAL_TIMEOUT_S
                while (now := time.monotonic()) < deadline:
                    # The kernel blocks a signal while its handler runs.
                    is_done = now >= grew_at + quiet_s and not proc.signal_in_mask(
                        pid_or_tid, signum, b"SigBlk"
                    )
                    if chunk := file.read(STACKS_BYTES_MAX):
                        data = data + chunk
                        grew_at = now
                    elif data and is_done:
                        break
                    time.sleep(POLL_S)
    return data.decode(errors="replace")


def threads(pid: int) -> list[dict[str, Any]]:
    """Return each thread's name, state and kernel wait channel (``wchan``), from /proc."""
    found = []
    with suppress(OSError):  # out of file descriptors
        for thread in sorted(proc.threads_of(pid))[:THREADS_COUNT_MAX]:
            entries = [
                proc.read_entry(f"{pid}/task/{thread}/{name}") or b"" for name in ("stat", "comm", "wchan")
            ]
            _, name, wchan = (entry.decode(errors="replace").strip() for entry in entries)
            state = proc.parse_stat(entries[0]).state_code if entries[0] else "?"
            found.append({"thread": thread, "name": name, "state": state, "sleeps_in": wchan})
    return found


def find_py_spy() -> str | None:
    """Look for ``py-spy`` on ``PATH``, and then next to this interpreter, where pip installs it."""
    return shutil.which("py-spy") or shutil.which("py-spy", path=os.path.dirname(sys.executable))


def _by_py_spy(tool: str, pid: int) -> str:
    deadline = time.monotonic() + PY_SPY_TIMEOUT_S
    texts = []
    for process_id in [pid, *descendants(pid)][:PROCESSES_MAX]:
        with suppress(OSError, subprocess.SubprocessError):
            output = _output_of(
                [tool, "dump", "--pid", str(process_id)], max(deadline - time.monotonic(), 0.1)
            )
            if output.strip():
                texts.append(_COMMAND_LINE.sub(r"\1\n", output))
    return "\n".join(texts)


def _output_of(command: list[str], timeout_s: float) -> str:
    """Return a command's output, or "" if it fails."""
    null = subprocess.DEVNULL
    with fork_lock:
        process = subprocess.Popen(command, stdin=null, stdout=subprocess.PIPE, stderr=null)
    with process:
        try:
            output, _ = process.communicate(timeout=timeout_s)
        finally:
            process.kill()
    return "" if process.returncode else output.decode(errors="replace")
