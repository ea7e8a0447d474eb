"""Samples where the workers are, to distinguish a long operation from a hang."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from procguard.agent.diagnosis.evidence import Frame, RankState, has_user_code
from procguard.agent.diagnosis.probe import ANSWER_TIMEOUT_S
from procguard.agent.worker_hook import WorkerHook, query_hook
from procguard.system import proc

_SLEEPS = re.compile(rb"^State:\s+S.*^voluntary_ctxt_switches:\s+(\d+)", re.MULTILINE | re.DOTALL)


def positions(hook: WorkerHook, local_ranks: Iterable[int]) -> dict[int, object] | None:
    """Return values by PID that change when a worker moves, or None if a worker cannot be observed."""
    found: dict[int, object] = {}
    for local_rank in local_ranks:
        sockets = hook.sockets_by_pid(local_rank)
        pids = [pid for pid in sockets if (stat := proc.find_stat(pid)) and not stat.ended]
        if not pids:
            return None
        for pid in pids:
            try:
                found[pid] = _position(pid, sockets[pid])
            except (TimeoutError, BlockingIOError):  # it is suspended, or one call holds the GIL
                found[pid] = None
            except (OSError, ValueError):
                return None
    return found


def _position(pid: int, path: Path) -> object:
    # Read this first, because the query makes a busy main thread sleep on the GIL.
    sleeps = _SLEEPS.search(Path(f"/proc/{pid}/status").read_bytes())
    batches, answer = query_hook(path, "stacks", ANSWER_TIMEOUT_S)
    main, *others = (tuple(Frame(*frame) for frame in stack) for stack in answer)
    state = RankState(0, "", main)
    if batches:  # a loop that waits for its data has the same stack in every sample
        return batches, [frame for frame in main if not frame.is_library]
    if state.is_waiting:  # polling for other ranks is not movement
        return [frame for frame in main if not frame.is_library]
    if state.waits_for_thread:
        return main, sorted(filter(has_user_code, others))
    # A loop of the script can spend nearly all its time in one blocking call, so that only its wakeups show.
    # Libraries also wake up while they are stuck, as a DataLoader does.
    return main, sleeps[1] if sleeps and main and not main[-1].is_library else None
