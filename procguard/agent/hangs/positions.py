"""Samples where a node's workers are, to distinguish a long operation from a hang.

A *position* is a value that changes whenever a worker moves, such as its stack or the number of batches that
it has loaded. ``detector`` compares consecutive samples while the workers report no progress. The stacks come
from the *hook*, the code that ProcGuard loads into each Python worker, and the rest from ``/proc``.

The kernel's ``wchan`` names the function in which a thread sleeps, and its voluntary context switches count
its wakeups.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from procguard.agent.hangs.evidence import (
    Frame,
    RankState,
    Stack,
    has_user_code,
    library_frames,
)
from procguard.agent.hangs.limit import Activity
from procguard.agent.workers.hook import WorkerHook, query_hook
from procguard.system import proc

ANSWER_TIMEOUT_S = 2.0

_SLEEPS = re.compile(rb"^State:\s+S.*^voluntary_ctxt_switches:\s+(\d+)", re.MULTILINE | re.DOTALL)
_PROCESS_LIBRARIES = re.compile(r"/subprocess\.py|/multiprocessing/|/concurrent/futures/|/joblib/")
_WAITS_FOR_RESULT = re.compile(r"/multiprocessing/(pool|queues)\.py")
_WAITS_IN_KERNEL = re.compile(r"\bdo_wait\b|pipe_(read|wait)")
"""A wait for a child's exit or output. In newer kernels, a wait for a lock is named ``futex_do_wait``."""
_WAITS_FOR_TASK = re.compile(rb"futex|pipe_(read|wait)")
CPU_SAMPLE_S = 0.1
BUSY_FRACTION = 0.25


def positions(
    hook: WorkerHook, local_ranks: Iterable[int], *, counts_wakeups: bool = True
) -> dict[int, object] | None:
    """Return values by PID that change when a worker moves, or None if a worker cannot be observed.

    The value is an ``Activity`` if waiting may help although the worker's stack stays the same. The detector
    counts that as movement, and a result of None too, because neither proves a hang.
    With ``counts_wakeups``, a loop that wakes up in one line of the script is moving.
    """
    found: dict[int, object] = {}
    for local_rank in local_ranks:
        sockets = hook.sockets_by_pid(local_rank)
        pids = [pid for pid in sockets if (stat := proc.find_stat(pid)) and not stat.ended]
        if not pids:
            return None
        for pid in pids:
            try:
                found[pid] = _position(pid, sockets[pid], counts_wakeups)
            except (TimeoutError, BlockingIOError):  # it is suspended, or one call holds the GIL
                found[pid] = Activity.COMPUTATION if _is_computing(pid) else None
            except (OSError, ValueError):
                return None
    return found


def _position(pid: int, path: Path, counts_wakeups: bool) -> object:
    # Read this first, because the query makes a busy main thread sleep on the GIL.
    sleeps = _SLEEPS.search(Path(f"/proc/{pid}/status").read_bytes())
    batches, answer = query_hook(path, "stacks", ANSWER_TIMEOUT_S)
    main, *others = (tuple(Frame(*frame) for frame in stack) for stack in answer)
    # Only the stack matters here: ``RankState`` tells from it what the thread waits for.
    state = RankState(0, "", main)
    if batches:  # a loop that waits for its data has the same stack in every sample
        return batches, [frame for frame in main if not frame.is_library]
    if state.is_waiting:  # polling for other ranks is not movement
        return [frame for frame in main if not frame.is_library]
    helpers = sorted(filter(has_user_code, others)) if state.waits_for_thread else []
    if _waits_for_child(pid, [main, *helpers]):
        return Activity.CHILD_PROCESS
    if _is_computing(pid):
        return Activity.COMPUTATION
    if state.waits_for_thread:
        return main, helpers
    # A loop of the script can spend nearly all its time in one blocking call, so that only its wakeups show.
    # Libraries also wake up while they are stuck, as a DataLoader does.
    return main, sleeps[1] if counts_wakeups and sleeps and main and not main[-1].is_library else None


def _waits_for_child(pid: int, stacks: list[Stack]) -> bool:
    """Return whether the worker waits for a child process that may still be working.

    A child that the worker does not wait for, such as a logger's service, is no evidence.
    """
    files = [frame.file for stack in stacks for frame in library_frames(stack)]
    if any("/torch/utils/data/" in file for file in files):  # its workers show progress with batches
        return False
    wchan = (proc.read_entry(f"{pid}/wchan") or b"").decode()
    if not (_WAITS_IN_KERNEL.search(wchan) or any(map(_PROCESS_LIBRARIES.search, files))):
        return False
    children = [child for child in _started_by(pid) if proc.state_of(child) in "RSD" and not _is_own(child)]
    if any(map(_WAITS_FOR_RESULT.search, files)):  # a pool whose worker has died waits for idle ones
        return not all(map(_is_idle, children))
    return bool(children)


def _started_by(pid: int) -> Iterator[int]:
    """Yield the process's children, and in place of its fork server those that the server has started."""
    for child in proc.children_of(pid) or ():
        if b"multiprocessing.forkserver" in (proc.read_entry(f"{child}/cmdline") or b""):
            yield from proc.children_of(child) or ()
        else:
            yield child


def _is_idle(pid: int) -> bool:
    places = (proc.read_entry(f"{pid}/task/{thread}/wchan") or b"" for thread in proc.threads_of(pid))
    return all(map(_WAITS_FOR_TASK.search, places))


def _is_own(pid: int) -> bool:
    """Return whether the process is one of ProcGuard's helpers, such as a listener."""
    return b"procguard.client.membership" in (proc.read_entry(f"{pid}/cmdline") or b"")


def _is_computing(pid: int) -> bool:
    """Return whether the main thread is busy. That is no evidence with a GPU, where waits spin."""
    with suppress(OSError):
        if proc.state_of(pid) == "R" and b"/dev/nvidia" not in Path(f"/proc/{pid}/maps").read_bytes():
            usage = Path(f"/proc/{pid}/task/{pid}/stat")
            before_s, _ = proc.parse_usage(usage.read_bytes())
            time.sleep(CPU_SAMPLE_S)
            return proc.parse_usage(usage.read_bytes())[0] - before_s > BUSY_FRACTION * CPU_SAMPLE_S
    return False
