"""One of the replicas of ``benchmarks.vs_torchft``: averages a gradient each step, until it is struck.

The same loop for ProcGuard's Manager and for torchft's, each with its own ProcessGroupGloo. Into a
journal (see ``benchmarks/loops/journal.py``) go ``quorum``, as
soon as there is one, and ``step``.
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
from benchmarks.managers import OURS, new_manager
from benchmarks.timeouts import COLLECTIVE_TIMEOUT, PROGRESS_TIMEOUT

ELEMENTS = 1 << 16
STEP_TIME_S = 0.05
"""For what a larger model would compute."""
WEDGE_SIGNAL = signal.SIGUSR1


def train(kind: str, group: int, address: str, settings: str, folder: Path) -> None:
    """Be the process of this replica group."""
    wedged = threading.Event()
    signal.signal(WEDGE_SIGNAL, lambda number, frame: wedged.set())
    os.environ["REPLICA_GROUP_ID"] = str(group)
    log = os.open(folder / f"{group}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    torch.set_num_threads(1)
    journal = Journal(folder)
    weights = torch.zeros(ELEMENTS)
    manager = join(kind, group, address, settings, weights)
    while True:
        manager.start_quorum()
        replicas = manager.num_participants()  # waits for the quorum
        journal.write("quorum", replicas=replicas)
        time.sleep(STEP_TIME_S)
        if wedged.is_set():
            journal.write("wedged")
            ctypes.PyDLL(None).pause()  # holds the interpreter lock for ever; the process lives on
        gradient = torch.ones(ELEMENTS)
        manager.allreduce(gradient).wait()
        waited_at = time.monotonic()
        committed = manager.should_commit()
        if committed:
            weights -= gradient
        journal.write("step", committed=committed, replicas=replicas, waited_at=waited_at)


def join(kind: str, group: int, address: str, settings: str, weights: torch.Tensor) -> Any:
    """The Manager of this replica."""

    def load(state: dict[str, torch.Tensor]) -> None:
        weights.copy_(state["weights"])

    timeout = COLLECTIVE_TIMEOUT[settings]
    pg = procguard.ProcessGroupGloo() if kind == OURS else torchft.ProcessGroupGloo(timeout=timeout)
    ours_alone: dict[str, Any] = {"progress_timeout": PROGRESS_TIMEOUT[settings]} if kind == OURS else {}
    return new_manager(
        kind, pg, address, f"r{group}", 1, load, lambda: {"weights": weights}, timeout, **ours_alone
    )
