"""Wraps the Manager's futures as ``torch.futures.Future`` objects.

``wait`` delegates to the original, which enforces a timeout and reports the wait to the lighthouse.
"""

from __future__ import annotations

import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import torch


class ManagedFuture(torch.futures.Future[Any]):
    """A PyTorch future that completes with ``inner``."""

    def __init__(self, inner: Future[Any], devices: list[torch.device]) -> None:
        super().__init__(devices=devices)
        self._inner: Future[Any] | None = inner  # cleared on completion to break the reference cycle
        self._settling_thread: int | None = None
        self._has_settled = threading.Event()
        inner.add_done_callback(self._settle)

    def wait(self, *args: Any, **kwargs: Any) -> Any:
        inner = self._inner
        if inner is not None:
            with suppress(Exception):  # if ``inner`` failed, ``super().wait()`` raises its error
                inner.result()
        return super().wait(*args, **kwargs)

    def await_callbacks(self, timeout_s: float) -> None:
        """Wait until this future's callbacks have run. ``inner`` wakes its own waiters before that."""
        if threading.get_ident() != self._settling_thread:
            self._has_settled.wait(timeout_s)

    def _settle(self, inner: Future[Any]) -> None:
        self._settling_thread = threading.get_ident()
        try:
            if (error := inner.exception()) is None:
                self.set_result(inner.result())
            else:
                self.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))
        finally:
            self._inner = None
            self._has_settled.set()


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
