"""The functions that lower a process's wake-up latency.

``request_short_time_slice`` shortens the scheduler time slice without changing the priority.
``lock_mapped_pages`` locks the process's memory. Both return False instead of raising if the system does not
allow the change.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from procguard.system import promptness
from procguard.system.promptness import SLICE_NS, request_short_time_slice


def in_a_thread(call: object) -> list[object]:
    """Run ``call`` in a new thread, to isolate its scheduling changes, and return its result in a list."""
    results: list[object] = []
    thread = threading.Thread(target=lambda: results.append(call()))  # type: ignore[operator]
    thread.start()
    thread.join()
    return results


def slice_ns() -> int:
    for line in Path("/proc/thread-self/sched").read_text().splitlines():
        if line.startswith("se.slice"):
            return int(line.split(":")[1])
    return 0


def test_request_short_time_slice_shortens_the_slice_and_keeps_the_priority() -> None:
    def request_and_read_settings() -> tuple[bool, int, int, int]:
        succeeded = request_short_time_slice()
        return succeeded, slice_ns(), os.getpriority(os.PRIO_PROCESS, 0), os.sched_getscheduler(0)

    ((succeeded, slice_now, nice, policy),) = in_a_thread(request_and_read_settings)
    if not succeeded:
        pytest.skip("this kernel grants no short slices")
    assert slice_now in (0, SLICE_NS)  # A time slice of 0 means that this kernel does not report it.
    assert (nice, policy) == (os.getpriority(os.PRIO_PROCESS, 0), os.SCHED_OTHER)


def test_request_short_time_slice_returns_false_on_an_unsupported_architecture(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(promptness.platform, "machine", lambda: "riscv64")
    assert in_a_thread(request_short_time_slice) == [False]


def test_request_short_time_slice_returns_false_without_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_permission_error(*_: object) -> int:
        raise PermissionError

    monkeypatch.setattr(promptness.os, "getpriority", raise_permission_error)
    assert in_a_thread(request_short_time_slice) == [False]


# --- memory

LOCK_MEMORY = """
import json, os, resource, sys
from pathlib import Path
from procguard.system import promptness
from procguard.system.promptness import lock_mapped_pages
if sys.argv[1] == "without permission":
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (1 << 16, 1 << 16))
    if os.getuid() == 0:
        os.setuid(65534)
succeeded = lock_mapped_pages()
later = bytearray(1 << 26)
lines = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
print(json.dumps([succeeded, int(lines["VmLck"].split()[0])]))
"""


def lock_memory(how: str) -> tuple[bool, int]:
    """Call ``lock_mapped_pages`` in a subprocess, and return its result and the locked memory in KiB."""
    result = subprocess.run(
        [sys.executable, "-c", LOCK_MEMORY, how], capture_output=True, text=True, check=True
    )
    succeeded, kept_kib = json.loads(result.stdout)
    return succeeded, kept_kib


def test_lock_mapped_pages_returns_true_if_and_only_if_it_locked_memory() -> None:
    succeeded, kept_kib = lock_memory("with the current limits")
    assert succeeded == (kept_kib > 0)


def test_lock_mapped_pages_without_permission_locks_nothing_and_later_allocations_succeed() -> None:
    assert lock_memory("without permission") == (False, 0)


def test_lock_mapped_pages_returns_false_outside_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(promptness.platform, "system", lambda: "Darwin")
    assert not promptness.lock_mapped_pages()
