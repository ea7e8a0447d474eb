"""Keeps DataLoader workers alive when a cluster scheduler or a terminal signals every process of a job."""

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


def with_sigterm_safe_workers(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a copy of ``loader`` whose workers ignore SIGTERM unless it comes from the training process."""
    if not isinstance(loader, DataLoader) or not loader.num_workers:
        return loader
    loader = copy.copy(loader)
    loader.worker_init_fn = partial(_initialize, loader.worker_init_fn)
    return loader


def _initialize(initialize: Callable[[int], None] | None, worker: int) -> None:
    if (parent := parent_process()) is not None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the step that Ctrl-C saves still needs its batches
        # Block SIGTERM, so that ``sigtimedwait`` can receive it along with the sender's PID.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        threading.Thread(target=_await_parent, args=(parent.pid,), daemon=True).start()
    if initialize is not None:
        initialize(worker)


def _await_parent(pid: int) -> None:
    """Exit this worker when the training process sends it SIGTERM.

    Exit with the training process too, because the launcher would wait for an orphan before a restart.
    """
    started_by = os.getppid()
    while os.getppid() == started_by:
        received = signal.sigtimedwait({signal.SIGTERM}, POLL_S)
        if received is not None and received.si_pid == pid:
            break
    os._exit(0)
