"""One replica of ``benchmarks.vs_torchft``, which averages a gradient in each step until it gets a fault.

The loop is the same for ProcGuard's and torchft's Manager, each with its own ``ProcessGroupGloo``. It writes
``quorum`` and ``step`` events to a journal (see ``benchmarks.loops.journal``).
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torchft

import procguard.adapters.torch as procguard
from benchmarks.loops.journal import Journal
from benchmarks.managers import PROCGUARD, new_manager
from benchmarks.timeouts import COLLECTIVE_TIMEOUT, PROGRESS_TIMEOUT

ELEMENTS = 1 << 16
STEP_TIME_S = 0.05
"""Simulates the computation of a larger model."""
HANG_SIGNAL = signal.SIGUSR1


def train(kind: str, group: int, address: str, settings: str, directory: Path) -> None:
    """Run the training loop of one replica group."""
    wedged = threading.Event()
    signal.signal(HANG_SIGNAL, lambda number, frame: wedged.set())
    os.environ["REPLICA_GROUP_ID"] = str(group)
    log = os.open(directory / f"{group}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    torch.set_num_threads(1)
    journal = Journal(directory)
    weights = torch.zeros(ELEMENTS)
    manager = join(kind, group, address, settings, weights)
    while True:
        manager.start_quorum()
        replicas = manager.num_participants()  # waits for the quorum
        journal.write("quorum", replicas=replicas)
        time.sleep(STEP_TIME_S)
        if wedged.is_set():
            journal.write("wedged")
            ctypes.PyDLL(None).pause()  # blocks indefinitely while holding the GIL
        gradient = torch.ones(ELEMENTS)
        manager.allreduce(gradient).wait()
        waited_at = time.monotonic()
        committed = manager.should_commit()
        if committed:
            weights -= gradient
        journal.write("step", committed=committed, replicas=replicas, waited_at=waited_at)


def join(kind: str, group: int, address: str, settings: str, weights: torch.Tensor) -> Any:
    """Create this replica's Manager."""

    def load(state: dict[str, torch.Tensor]) -> None:
        weights.copy_(state["weights"])

    timeout = COLLECTIVE_TIMEOUT[settings]
    pg = procguard.ProcessGroupGloo() if kind == PROCGUARD else torchft.ProcessGroupGloo(timeout=timeout)
    procguard_options: dict[str, Any] = (
        {"progress_timeout": PROGRESS_TIMEOUT[settings]} if kind == PROCGUARD else {}
    )
    return new_manager(
        kind, pg, address, f"r{group}", 1, load, lambda: {"weights": weights}, timeout, **procguard_options
    )
