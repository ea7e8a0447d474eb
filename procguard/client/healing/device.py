"""CUDA stream helpers for copying model state while a collective is pending.

The training stream may be blocked in an all-reduce. A recovering replica joins that all-reduce only after it
has received the model state, so copying the state on the training stream would deadlock. The copy therefore
runs on a side stream, and waits only for kernels that were queued before the current step.

Without CUDA this module does nothing. It never imports PyTorch.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any

_HIGH_PRIORITY = -1
"""PyTorch has one stream pool per priority. This value avoids the pool that NCCL uses by default."""


class QueuedWork:
    """Marks the work queued so far on this thread's current CUDA stream, by recording an event."""

    def __init__(self) -> None:
        cuda = _cuda()
        self._event = None
        if cuda is not None:
            self._device = cuda.current_device()
            self._event = cuda.Event()
            self._event.record()

    @contextmanager
    def wait_and_use_side_stream(self) -> Iterator[None]:
        """Wait for the queued work to finish, then run the ``with`` block on a side stream."""
        if self._event is None:
            yield
            return
        with in_stream(_side_stream(self._device)):
            self._event.synchronize()
            yield


def current_stream() -> Any:
    cuda = _cuda()
    return None if cuda is None else cuda.current_stream()


def finish_writes(buffers: Sequence[Any]) -> None:
    """Wait for this thread's writes to CUDA tensors, so that other threads can read them on any stream."""
    for device in {buffer.device for buffer in buffers if getattr(buffer, "is_cuda", False)}:
        _cuda().current_stream(device).synchronize()


def in_stream(stream: Any) -> AbstractContextManager[Any]:
    """Like ``torch.cuda.stream(stream)``, but a no-op if ``stream`` is None."""
    return nullcontext() if stream is None else _cuda().stream(stream)


def _cuda() -> Any:
    """Return ``torch.cuda`` if this process has initialized it, and otherwise None."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda if cuda is not None and cuda.is_initialized() else None


@lru_cache
def _side_stream(device: int) -> Any:
    return _cuda().Stream(device, priority=_HIGH_PRIORITY)
