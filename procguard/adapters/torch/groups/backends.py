"""The Gloo backend, and the helpers that it shares with NCCL's. Every blocking call has a timeout.

``ProcessGroupGloo`` creates one backend per quorum, for the all-reduces between replicas.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.collective.fenced_group import QuorumConfig
from procguard.adapters.torch import internals
from procguard.adapters.torch.groups.completion import CompletionWatcher, OnComplete, Operation, wait_briefly
from procguard.adapters.torch.groups.payload import Payload
from procguard.adapters.torch.groups.quorum import WaitHandles, short_error_message
from procguard.errors import CollectiveTimeout, ConfigError
from procguard.system.network.interfaces import interface_of, local_interfaces


class GlooBackend:
    """Gloo on CPUs. It cannot abort: an operation with an unresponsive peer runs until its timeout."""

    def __init__(self, store: dist.Store, config: QuorumConfig, timeout_s: float, host: str) -> None:
        options = internals.gloo_options(timedelta(seconds=timeout_s), _gloo_devices(host))
        self._config = config
        self._timeout_s = timeout_s
        self._gloo = dist.ProcessGroupGloo(store, config.rank, config.world_size, options)
        self._watcher = CompletionWatcher("procguard-gloo")

    def connect(self) -> None:
        """Do nothing, because Gloo connects in its constructor."""

    def allreduce(self, payload: Payload, on_complete: OnComplete) -> WaitHandles:
        with self._watcher.launching():
            works = [self._gloo.allreduce([flat], allreduce_options(payload.op)) for flat in payload.flats]
            futures = [work.get_future() for work in works]
            problem = partial(_first_error, futures, self._config, self._timeout_s)
            has_ended = partial(_all_done, payload.flats, futures)
            operation = Operation(has_ended, problem, on_complete, has_ended, partial(_wait_for, works))
            self._watcher.add(operation)
        return WaitHandles(wait_briefly=partial(wait_briefly, operation))

    def close(self) -> None:
        self._watcher.close(self._abort)

    def _abort(self) -> None:
        """Do nothing, because Gloo cannot abort. The watcher keeps the backend alive through this method."""


def _all_done(keep_alive: Sequence[torch.Tensor], futures: Sequence[torch.futures.Future[Any]]) -> bool:
    """Return whether all futures have completed.

    ``keep_alive`` stops a PyTorch thread from freeing the tensors, which aborts an exiting interpreter.
    """
    return all(future.done() for future in futures)


def _wait_for(works: Sequence[dist.Work], timeout_s: float) -> None:
    """Wait up to ``timeout_s`` for the operations, which keep running if the wait times out."""
    deadline = time.monotonic() + timeout_s
    for work in works:
        left_s = deadline - time.monotonic()
        if left_s < 0.001:  # PyTorch truncates timeouts to milliseconds, and 0 means no timeout
            return
        with suppress(RuntimeError):  # errors are reported later, through the future
            work.wait(timedelta(seconds=left_s))


def _first_error(
    futures: Sequence[torch.futures.Future[Any]], config: QuorumConfig, timeout_s: float
) -> Exception | None:
    for future in futures:
        try:
            future.value()
        except Exception as error:  # noqa: BLE001  # any Gloo error means that the operation failed
            if "Timed out" in str(error):
                return timeout_error(config, timeout_s)
            return RuntimeError(short_error_message(error))
    return None


def timeout_error(config: QuorumConfig, timeout_s: float) -> CollectiveTimeout:
    return CollectiveTimeout(f"allreduce of {config} took longer than {timeout_s:g} s", config.quorum_id)


def allreduce_options(op: Any) -> dist.AllreduceOptions:
    options = dist.AllreduceOptions()
    options.reduceOp = op
    return options


def check_gloo_interfaces() -> list[str]:
    """Return the interfaces in GLOO_SOCKET_IFNAME. Raises ``ConfigError`` for one that does not exist."""
    names = [name.strip() for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name.strip()]
    for name in names:
        known = [interface for _, interface in socket.if_nameindex()]
        if name.partition(":")[0] not in known:
            raise ConfigError(f"GLOO_SOCKET_IFNAME names {name!r}, which does not exist; use one of {known}")
    return names


def has_own_route(host: str) -> bool:
    """Return whether Gloo was given a transport, such as TLS, or another interface than that of ``host``.

    If so, ``group`` must send the tensors through Gloo, and not over ProcGuard's own TCP ring.
    """
    if os.environ.get("GLOO_DEVICE_TRANSPORT"):
        return True
    names = os.environ.get("GLOO_SOCKET_IFNAME")
    return bool(names) and names != _interface_of(host)


@cache
def _interface_of(host: str) -> str | None:
    return interface_of(host, local_interfaces())


def _gloo_devices(host: str) -> list[Any]:
    if names := check_gloo_interfaces():
        return [dist.ProcessGroupGloo.create_device(interface=name) for name in names]
    with suppress(RuntimeError):  # behind NAT, this host may be unable to resolve its own name
        return [dist.ProcessGroupGloo.create_device(hostname=host)]
    return [dist.ProcessGroupGloo.create_default_device()]
