"""Keeps DataLoader workers alive when a cluster scheduler or a terminal signals every process of a job."""

from __future__ import annotations

import copy
import signal
from collections.abc import Callable
from functools import partial
from multiprocessing import parent_process
from typing import Any

from torch.utils.data import DataLoader

from procguard.adapters.torch.internals.loader_workers import (
    POLL_S,  # noqa: F401 - its released path
    initialize_worker,
    protect_fork_server,
)


def with_sigterm_safe_workers(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a copy of ``loader`` whose workers ignore SIGTERM unless it comes from the training process."""
    if not isinstance(loader, DataLoader) or not loader.num_workers:
        return loader
    protect_fork_server()
    loader = copy.copy(loader)
    loader.worker_init_fn = partial(_initialize, loader.worker_init_fn)
    return loader


def _initialize(initialize: Callable[[int], None] | None, worker: int) -> None:
    if parent_process() is not None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the step that Ctrl-C saves still needs its batches
    initialize_worker(initialize, worker)
