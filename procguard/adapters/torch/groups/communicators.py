"""Creates, connects and aborts a nonblocking communicator in either of PyTorch's NCCL backends.

``torch.distributed.ProcessGroupNCCL`` is the *legacy* backend up to PyTorch 2.15, and ``nccl2`` from 2.16 on.
That does not depend on the backend of the script's own process groups.

Creating a communicator does not block. ``connect`` does, and another thread may call ``abort`` meanwhile.
The caller serializes ``allreduce`` and ``finish``.
"""

from __future__ import annotations

import math
import os
import threading
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.collective.fenced_group import QuorumConfig
from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.groups.backends import allreduce_options

TORCH_TIMEOUT = timedelta(days=365)
"""Effectively disables PyTorch's timeout, because ProcGuard enforces its own."""
WITHOUT_WATCHDOG = {
    "TORCH_NCCL_BLOCKING_WAIT": "1",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # Make PyTorch cache CUDA events instead of freeing them. Without a watchdog, PyTorch's flight recorder
    # would keep dangling pointers to the freed events.
    "TORCH_NCCL_CUDA_EVENT_CACHE": "1",
}
"""Selects the legacy backend's blocking-wait mode, in which PyTorch starts no NCCL watchdog.

Disabling async error handling is not enough. After a network error, the watchdog would still set a
process-wide flag that makes the default group's heartbeat monitor kill the process.
"""
WITH_PASSIVE_WATCHDOG = {"TORCH_NCCL_BLOCKING_WAIT": "0", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}
"""In ``nccl2``, only the watchdog notices a network error. In this mode, it merely fails the collectives."""

_environment_lock = threading.Lock()


class LegacyCommunicator:
    def __init__(
        self, store: dist.Store, config: QuorumConfig, timeout_s: float, device: torch.device
    ) -> None:
        # Shorten PyTorch's 30-minute wait for NCCL initialization, which holds a lock that abort() needs.
        os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(timeout_s)))
        self._device = device
        options = internals.nccl_options(TORCH_TIMEOUT)
        self._group = _create_group(WITHOUT_WATCHDOG, store, config, options)

    def connect(self) -> None:
        self._group.eager_connect_single_device(self._device)

    def allreduce(self, tensor: torch.Tensor, op: Any) -> dist.Work:
        return self._group.allreduce([tensor], allreduce_options(op))

    def finish(self, work: dist.Work) -> None:
        """Call once for each completed ``work``. Raises NCCL's error, if there is one."""
        work.wait()

    def abort(self) -> None:
        self._group.abort()


class Nccl2Communicator:
    def __init__(
        self, store: dist.Store, config: QuorumConfig, timeout_s: float, device: torch.device
    ) -> None:
        self._device = device
        self._timeout_s = timeout_s
        # Nothing but this timeout ends the wait for a peer that has failed while connecting.
        options = internals.nccl_options(store.timeout)
        options.lazy_init = True  # otherwise the constructor connects
        self._group = _create_group(WITH_PASSIVE_WATCHDOG, store, config, options, device)
        self._lock = threading.Lock()
        """PyTorch's ``abort`` would free the communicator under a concurrent ``connect`` or ``abort``."""
        self._unfinished = 0

    def connect(self) -> None:
        with self._lock:
            self._group.options.lazy_init = False
            self._group.eager_connect_single_device(self._device)
            # ProcGuard's own timeout must expire first. This one still limits an abandoned launch.
            self._group.set_timeout(timedelta(seconds=2 * self._timeout_s))

    def allreduce(self, tensor: torch.Tensor, op: Any) -> dist.Work:
        self._unfinished += 1
        return self._group.allreduce([tensor], allreduce_options(op))

    def finish(self, work: dist.Work) -> None:
        """Call once for each completed ``work``. Raises NCCL's error, if there is one."""
        try:
            work.wait()
        except RuntimeError:
            # That error has no details. A failed communicator rejects the next call with NCCL's own message.
            if self._group.get_error().name == "COMM_ERROR":
                self._group.allreduce([torch.empty(1, device=self._device)])
            raise
        self._unfinished -= 1

    def abort(self) -> None:
        with self._lock:
            self._group.abort()
            # This avoids a warning about a leak. After a canceled collective, it would log a stack trace.
            if not self._unfinished:
                self._group.shutdown()


def new_communicator(
    store: dist.Store, config: QuorumConfig, timeout_s: float, device: torch.device
) -> LegacyCommunicator | Nccl2Communicator:
    if dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None):
        return Nccl2Communicator(store, config, timeout_s, device)
    return LegacyCommunicator(store, config, timeout_s, device)


def _create_group(
    variables: dict[str, str], store: dist.Store, config: QuorumConfig, options: Any, *arguments: Any
) -> Any:
    """Set the environment variables only for the constructor, so that other process groups are unaffected."""
    options.config.blocking = False
    with _environment_lock, replaced(os.environ, variables):
        return dist.ProcessGroupNCCL(store, config.rank, config.world_size, options, *arguments)
