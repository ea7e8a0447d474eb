"""The Gloo backend, and the helpers that it shares with the NCCL backend.

Nothing here waits inside torch for an operation to end; ``completion`` says why, and does the waiting.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.collective.fenced_group import Place
from procguard.adapters.torch.completion import CompletionWatcher, Ended, Operation, hurry
from procguard.adapters.torch.payload import Payload
from procguard.adapters.torch.quorum import Begun, first_line
from procguard.errors import CollectiveTimeout, ConfigError

DTYPES = (
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int8,
    torch.uint8,
    torch.int32,
    torch.int64,
)
"""That Gloo and NCCL can both sum."""


class GlooBackend:
    """Gloo among CPUs. Its ``abort`` frees nothing: an operation whose peer is silent ends at its timeout."""

    def __init__(self, store: dist.Store, place: Place, timeout_s: float, host: str) -> None:
        options = dist.ProcessGroupGloo._Options()
        options._timeout = timedelta(seconds=timeout_s)
        options._devices = _gloo_devices(host)
        self._place = place
        self._timeout_s = timeout_s
        self._gloo = dist.ProcessGroupGloo(store, place.rank, place.world_size, options)
        self._watcher = CompletionWatcher("procguard-gloo")

    def connect(self) -> None:
        """Gloo connects in its constructor."""

    def allreduce(self, payload: Payload, ended: Ended) -> Begun:
        with self._watcher.launching():
            return self._launch(payload, ended)

    def _launch(self, payload: Payload, ended: Ended) -> Begun:
        works = [self._gloo.allreduce([flat], allreduce_options(payload.op)) for flat in payload.flats]
        futures = [work.get_future() for work in works]
        problem = partial(_gloo_problem, futures, self._place, self._timeout_s)
        has_ended = partial(_all_done, payload.flats, futures)
        operation = Operation(has_ended, problem, ended, has_ended, partial(_wait_for, works))
        self._watcher.add(operation)
        return Begun(hurry=partial(hurry, operation))

    def close(self) -> None:
        self._watcher.close(self._abort)

    def _abort(self) -> None:
        """There is no way to end it; this method only holds the backend until it has ended."""


def _all_done(flats: Sequence[torch.Tensor], futures: Sequence[torch.futures.Future[Any]]) -> bool:
    """Keeps the tensors, too, until then: torch would otherwise free them on a thread of its own."""
    return all(future.done() for future in futures)


def _wait_for(works: Sequence[dist.Work], timeout_s: float) -> None:
    """A wait that takes too long ends with an error, and the operation goes on."""
    deadline = time.monotonic() + timeout_s
    for work in works:
        left_s = deadline - time.monotonic()
        if left_s < 0.001:  # torch counts milliseconds, and 0 of them are no limit
            return
        with suppress(RuntimeError):  # its own error is told by its future
            work.wait(timedelta(seconds=left_s))


def _gloo_problem(
    futures: Sequence[torch.futures.Future[Any]], place: Place, timeout_s: float
) -> Exception | None:
    """What they failed with, if they did."""
    for future in futures:
        try:
            future.value()
        except Exception as error:  # noqa: BLE001  # Gloo's; the quorum ends with it
            if "Timed out" in str(error):
                return timeout_error(place, timeout_s)
            return RuntimeError(first_line(error))
    return None


def timeout_error(place: Place, timeout_s: float) -> CollectiveTimeout:
    return CollectiveTimeout(f"allreduce of {place} took longer than {timeout_s:g} s", place.quorum_id)


def allreduce_options(op: Any) -> dist.AllreduceOptions:
    options = dist.AllreduceOptions()
    options.reduceOp = op
    return options


def check_gloo_interfaces() -> list[str]:
    """Return the interfaces in GLOO_SOCKET_IFNAME. Raises ``ConfigError`` for one that does not exist."""
    names = [name.strip() for name in os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") if name.strip()]
    for name in names:
        if name.partition(":")[0] not in (known := [each for _, each in socket.if_nameindex()]):
            raise ConfigError(f"GLOO_SOCKET_IFNAME names {name!r}, which does not exist; use one of {known}")
    return names


def _gloo_devices(host: str) -> list[Any]:
    """Use the interfaces in GLOO_SOCKET_IFNAME, as torch does, or else that of the advertised address."""
    if names := check_gloo_interfaces():
        return [dist.ProcessGroupGloo.create_device(interface=name) for name in names]
    with suppress(RuntimeError):  # a name that only the others know, as behind NAT
        return [dist.ProcessGroupGloo.create_device(hostname=host)]
    return [dist.ProcessGroupGloo.create_default_device()]
