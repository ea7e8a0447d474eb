"""Wraps the Manager's futures as ``torch.futures.Future`` objects.

``wait`` delegates to the original, which enforces a timeout and reports the wait to the lighthouse.
"""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import torch


class ManagedFuture(torch.futures.Future[Any]):
    """A PyTorch future that completes with ``inner``."""

    def __init__(self, inner: Future[Any], devices: list[torch.device]) -> None:
        super().__init__(devices=devices)
        self._inner: Future[Any] | None = inner  # cleared on completion to break the reference cycle
        inner.add_done_callback(self._settle)

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        inner = self._inner
        if inner is not None:
            with suppress(Exception):  # if ``inner`` failed, ``super().wait()`` raises its error
                inner.result()
        return super().wait(*args, **kwargs)

    def _settle(self, inner: Future[Any]) -> None:
        error = inner.exception()
        if error is None:
            self.set_result(inner.result())
        else:
            self.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))
        self._inner = None


def torch_future(inner: Future[Any], value: Any) -> ManagedFuture:
    """Wrap ``inner``. PyTorch needs the result's CUDA devices in advance, which come from ``value``."""
    return ManagedFuture(inner, sorted(_cuda_devices(value), key=str))


def _cuda_devices(value: Any) -> set[torch.device]:
    if isinstance(value, torch.Tensor):
        return {value.device} if value.is_cuda else set()
    if isinstance(value, dict):
        value = list(value.values())
    members = value if isinstance(value, (list, tuple)) else ()
    return {device for member in members for device in _cuda_devices(member)}
