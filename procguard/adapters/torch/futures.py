"""Wraps the Manager's futures as ``torch.futures.Future`` objects.

The Manager's futures never fail. Waiting on one has a timeout, and reports to the lighthouse that the trainer
is waiting in a collective. To preserve this behavior, ``wait`` delegates to the Manager's future. Everything
else, such as ``then``, ``value`` and ``torch.futures.collect_all``, is PyTorch's implementation.
"""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import torch


class ManagedFuture(torch.futures.Future[Any]):
    """A PyTorch future that completes when ``awaited`` does."""

    def __init__(self, awaited: Future[Any], devices: list[torch.device]) -> None:
        super().__init__(devices=devices)
        self._awaited: Future[Any] | None = awaited  # cleared on completion to break the reference cycle
        awaited.add_done_callback(self._settle)

    def wait(self) -> Any:
        """Return the value. The Manager counts this as a wait in a collective, and limits its duration."""
        awaited = self._awaited
        if awaited is not None:
            with suppress(Exception):  # if ``awaited`` does fail, ``super().wait()`` raises its error
                awaited.result()
        return super().wait()

    def _settle(self, awaited: Future[Any]) -> None:
        error = awaited.exception()
        if error is None:
            self.set_result(awaited.result())
        else:
            self.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))
        self._awaited = None


def torch_future(awaited: Future[Any], value: Any) -> ManagedFuture:
    """Wrap a future of the Manager as a PyTorch future.

    Args:
        value: the result that ``awaited`` will have, or any value on the same devices. PyTorch needs to know
            the CUDA devices in advance.
    """
    return ManagedFuture(awaited, sorted(_cuda_devices(value), key=str))


def _cuda_devices(value: Any) -> set[torch.device]:
    if isinstance(value, torch.Tensor):
        return {value.device} if value.is_cuda else set()
    if isinstance(value, dict):
        value = value.values()
    elif not isinstance(value, (list, tuple)):
        return set()
    many: Iterable[Any] = value
    return {device for one in many for device in _cuda_devices(one)}
