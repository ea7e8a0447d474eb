"""Reads state from a CUDA device while the training loop's stream waits for a collective.

The training loop's CUDA stream may be waiting for an all-reduce. A healing replica joins that all-reduce only
after it has received the model state, so reading the state on the same stream would deadlock. The state is
therefore copied on a separate stream, once the work that was queued before the step has finished.

Without CUDA this module does nothing. It never imports PyTorch.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any

_HIGH_PRIORITY = -1
"""The priority of the copy stream. NCCL does not use high-priority streams by default."""


class QueuedWork:
    """The work that this thread has queued on its current CUDA stream so far."""

    def __init__(self) -> None:
        cuda = _cuda()
        self._event = None
        if cuda is not None:
            self._device = cuda.current_device()
            self._event = cuda.Event()
            self._event.record()

    @contextmanager
    def done(self) -> Iterator[None]:
        """Wait for the recorded work, and run the ``with`` block on a separate CUDA stream."""
        if self._event is None:
            yield
            return
        with in_stream(_own_stream(self._device)):
            self._event.synchronize()
            yield


def current_stream() -> Any:
    """Return this thread's current CUDA stream, or None without CUDA."""
    cuda = _cuda()
    return None if cuda is None else cuda.current_stream()


def finish_writes(buffers: Sequence[Any]) -> None:
    """Wait for this thread's writes to CUDA tensors, so that other threads can read them on any stream."""
    for device in {buffer.device for buffer in buffers if getattr(buffer, "is_cuda", False)}:
        _cuda().current_stream(device).synchronize()


def in_stream(stream: Any) -> AbstractContextManager[Any]:
    """Return a context manager that selects a stream and its device. It does nothing for None."""
    return nullcontext() if stream is None else _cuda().stream(stream)


def _cuda() -> Any:
    """Return ``torch.cuda`` if this process has initialized it, and otherwise None."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda if cuda is not None and cuda.is_initialized() else None


@lru_cache
def _own_stream(device: int) -> Any:
    return _cuda().Stream(device, priority=_HIGH_PRIORITY)
