"""Kills the workers that a restart would otherwise wait for, although they have nothing left to do.

A worker with a checkpoint directory catches SIGTERM, to save on a preemption. Before a restart, a thread of
that worker exits the process instead. That takes the GIL, which the main thread may hold indefinitely, for
example while it launches a kernel behind a collective that will never finish. Under torchrun, SIGTERM would
end such a worker. So a worker whose script has no handler for SIGTERM declares itself *disposable*.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterable
from signal import SIGKILL, SIGTERM

from procguard.containment.essential import essential_threads
from procguard.process.health.process_tree import descendants
from procguard.system import proc

GRACE_S = 0.1
"""A worker that is not blocked exits within this time, and keeps its exit code."""


def kill_after_grace(
    worker_pids: Iterable[int], disposable_pids: Collection[int], before_kill: Callable[[], None]
) -> None:
    """Kill the disposable processes among the workers and their descendants, unless they exit in time.

    Call this before the workers are signaled, while their children can still be found.
    """
    trees = (pid for root in worker_pids for pid in (root, *descendants(root)))
    victims = []
    for pid in filter(disposable_pids.__contains__, trees):
        # A loader's workers block SIGTERM for the same reason, and may hold the rank's GPU memory.
        loaders = [child for child in descendants(pid) if proc.signal_in_mask(child, SIGTERM, b"SigBlk")]
        for victim in (pid, *loaders):
            if (stat := proc.find_stat(victim)) is not None:
                victims.append((victim, stat.start_ticks))
    if victims:
        essential_threads.thread("procguard-kill", _kill_later, victims, before_kill).start()


def _kill_later(victims: Iterable[tuple[int, int]], before_kill: Callable[[], None]) -> None:
    time.sleep(GRACE_S)
    for pid, start_ticks in victims:
        if (pidfd := proc.open_pidfd(pid, start_ticks)) is not None:
            if not proc.has_ended(pidfd):
                before_kill()
                proc.send_signal(pidfd, SIGKILL)
            os.close(pidfd)
