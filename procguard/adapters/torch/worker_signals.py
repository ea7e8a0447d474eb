"""Keeps data loader workers alive through a SIGTERM that a scheduler sends to every process of a job."""

from __future__ import annotations

import copy
import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from multiprocessing import parent_process
from typing import Any

from torch.utils.data import DataLoader

POLL_S = 0.25


def surviving_sigterm(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Copy a loader that has workers. The copy's workers exit on SIGTERM only if the trainer sent it."""
    if not isinstance(loader, DataLoader) or not loader.num_workers:
        return loader
    loader = copy.copy(loader)
    loader.worker_init_fn = partial(_initialize, loader.worker_init_fn)
    return loader


def _initialize(initialize: Callable[[int], None] | None, worker: int) -> None:
    if (parent := parent_process()) is not None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # only sigwaitinfo names the sender
        threading.Thread(target=_await_parent, args=(parent.pid,), daemon=True).start()
    if initialize is not None:
        initialize(worker)


def _await_parent(pid: int) -> None:
    """Exit when the trainer sends SIGTERM or has exited.

    An orphaned worker must exit, because the launcher waits for it before restarting the trainer.
    """
    started_by = os.getppid()
    while os.getppid() == started_by:
        if (received := signal.sigtimedwait({signal.SIGTERM}, POLL_S)) is not None and received.si_pid == pid:
            break
    os._exit(0)
