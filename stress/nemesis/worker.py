"""Connects a training script to the injector: writes the journal and carries out fault orders."""

from __future__ import annotations

import ctypes
import fcntl
import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from stress.nemesis.directory import Action, Directory, Order, Point, read
from stress.nemesis.record import Event, Kind, Weights


class Worker:
    """One rank's view of the run in the directory ``path``."""

    def __init__(self, path: str) -> None:
        self.directory = Directory(Path(path))
        self.plan = self.directory.read_plan()
        self.replica, self.rank = int(os.environ.get("REPLICA_GROUP_ID", "0")), int(os.environ["RANK"])
        self.world_size = int(os.environ["WORLD_SIZE"])
        self._started_at = time.monotonic()
        self.log("start")

    def log(self, kind: Kind, step: int = 0, **fields: Any) -> None:
        """Append an event to the journal."""
        now, pid = time.monotonic(), os.getpid()
        fields |= {"host": socket.gethostname(), "world_size": self.world_size}
        self.directory.append(Event(kind, now, self.replica, self.rank, pid, step, **fields))
        while kind == "final" and self.directory.hold_exit.exists():  # the metrics end with the launcher
            time.sleep(0.1)

    def last_step(self) -> int:
        """Return the step to train to. The injector sets it after its last fault."""
        return read(self.directory.last_step, int) or sys.maxsize

    def weights(self, model: torch.nn.Module, more: Sequence[torch.Tensor] = ()) -> Weights:
        """Return this rank's parameters and ``more``, without a collective. FSDP2 splits dimension 0."""
        pieces, offset = [], 0
        for parameter in (*model.parameters(), *more):
            local, start = parameter.detach(), offset
            if self.plan.layout.fsdp:
                rows = math.ceil(len(parameter) / self.world_size)
                local, start = local.to_local(), offset + self.rank * rows * math.prod(parameter.shape[1:])
            pieces.append((start, local.flatten().tolist()))
            offset += parameter.numel()
        return pieces

    def inject_ordered_fault(self, point: Point, step: int = 0) -> Action | None:
        """Carry out any fault order for ``point`` and return its action. The script handles some actions."""
        path = self.directory.order(self.replica, self.rank, point)
        path = path if path.exists() else self.directory.host_order(socket.gethostname(), point)
        order = read(path, Order)
        if order is None or step < order.from_step or self._started_at < order.started_after:
            return None
        if not order.repeat:
            path.unlink(missing_ok=True)
        self.log("obeyed", step)
        match order.action:
            case "kill" if order.delay_s:
                threading.Timer(order.delay_s, signal.raise_signal, [signal.SIGKILL]).start()
            case "kill":
                signal.raise_signal(signal.SIGKILL)
            case "hang" | "hang_gil":
                self._hang(ctypes.PyDLL(None) if order.action == "hang_gil" else ctypes.CDLL(None))
            case "raise" | "raise_with_thread":
                if order.action == "raise_with_thread":
                    threading.Thread(target=threading.Event().wait, daemon=False).start()
                raise ValueError("injected fault")
            case "slow":
                time.sleep(2 * self.plan.settings.pace_s)
            case "suspend":
                signal.raise_signal(signal.SIGSTOP)
            case "block":
                threading.Event().wait()
            case "mismatch":
                torch.distributed.barrier()
            case "oom":
                torch.empty(2**55)
        return order.action

    def _hang(self, libc: ctypes.CDLL) -> None:
        """Block until the injector releases its lock. Calls through ``PyDLL`` keep the GIL."""
        with self.directory.hang_lock.open() as lock:
            while libc.flock(lock.fileno(), fcntl.LOCK_SH):
                pass  # interrupted by a signal
