"""Kills the workers that a restart would otherwise wait for, although they have nothing left to do.

A worker with a checkpoint directory catches SIGTERM, to save on a preemption. Before a restart, a thread of
that worker exits the process instead. That takes the GIL, which the main thread may hold indefinitely, for
example while it launches a kernel behind a collective that will never finish. Under torchrun, SIGTERM would
end such a worker. So each worker declares a *grace*, which it extends if the script's own handler is to run.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from signal import SIGKILL, SIGTERM
from typing import NamedTuple

from procguard.containment.essential import essential_threads
from procguard.process.health.process_tree import descendants
from procguard.system import proc

POLL_S = 0.02

Graces = Callable[[], dict[int, float]]
"""Returns the current grace of each worker that is still connected, by PID."""


class _Worker(NamedTuple):
    pidfd: int
    loaders: list[int]
    """The pidfds of its loaders' workers. They block SIGTERM too, and may hold the rank's GPU memory."""


def kill_after_grace(root_pids: Iterable[int], graces: Graces, before_kill: Callable[[], None]) -> None:
    """Kill each worker that outlasts its grace, and its loaders' workers once it has exited.

    Call this before the workers are signaled, while their children can still be found.
    """
    connected = graces()
    descriptors = ExitStack()
    workers = {}
    for pid in (pid for root in root_pids for pid in (root, *descendants(root))):
        if pid in connected and (pidfd := _open(pid, descriptors)) is not None:
            blocking = (child for child in descendants(pid) if proc.signal_in_mask(child, SIGTERM, b"SigBlk"))
            loaders = [_open(child, descriptors) for child in blocking]
            workers[pid] = _Worker(pidfd, [loader for loader in loaders if loader is not None])
    if workers:
        essential_threads.thread("procguard-kill", _watch, workers, graces, before_kill, descriptors).start()


def _open(pid: int, descriptors: ExitStack) -> int | None:
    stat = proc.find_stat(pid)
    pidfd = None if stat is None else proc.open_pidfd(pid, stat.start_ticks)
    if pidfd is not None:
        descriptors.callback(os.close, pidfd)
    return pidfd


def _watch(
    workers: dict[int, _Worker], graces: Graces, before_kill: Callable[[], None], descriptors: ExitStack
) -> None:
    began_at = time.monotonic()
    with descriptors:
        while workers:
            time.sleep(POLL_S)
            overdue = {pid for pid, grace_s in graces().items() if time.monotonic() - began_at >= grace_s}
            for pid, worker in list(workers.items()):
                if not proc.has_ended(worker.pidfd):
                    if pid not in overdue:
                        continue
                    before_kill()
                    proc.send_signal(worker.pidfd, SIGKILL)
                for loader in workers.pop(pid).loaders:
                    proc.send_signal(loader, SIGKILL)
