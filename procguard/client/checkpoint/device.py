"""Reading a state from a CUDA device while the train loop's stream waits for a collective.

The train loop queues the end of an all-reduce in its stream, and a replica that heals comes to that
all-reduce only when it has the state. So whatever reads the state must not wait for that stream: it would
wait for itself. It copies in a stream of its own, once the device has done what was queued before the step.

Without CUDA all of this does nothing. PyTorch is never imported here.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache
from typing import Any

_HIGH_PRIORITY = -1
"""Of these streams NCCL takes none for itself, unless it is told to."""


class QueuedWork:
    """What this thread has queued on its CUDA device until now."""

    def __init__(self) -> None:
        cuda = _cuda()
        self._event = None
        if cuda is not None:
            self._device = cuda.current_device()
            self._event = cuda.Event()
            self._event.record()

    @contextmanager
    def done(self) -> Iterator[None]:
        """Within it that work is done, and new work waits for nothing that was queued since."""
        if self._event is None:
            yield
            return
        with in_stream(_own_stream(self._device)):
            self._event.synchronize()
            yield


def current_stream() -> Any:
    """Of this thread and its device; None without CUDA."""
    cuda = _cuda()
    return None if cuda is None else cuda.current_stream()


def finish_writes(buffers: Sequence[Any]) -> None:
    """Wait for this thread's writes to CUDA tensors, so that other threads can read them on any stream."""
    for device in {buffer.device for buffer in buffers if getattr(buffer, "is_cuda", False)}:
        _cuda().current_stream(device).synchronize()


def in_stream(stream: Any) -> AbstractContextManager[Any]:
    """Within it new work of this thread goes to that stream, and to its device."""
    return nullcontext() if stream is None else _cuda().stream(stream)


def _cuda() -> Any:
    """``torch.cuda``, if the process uses it."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda if cuda is not None and cuda.is_initialized() else None


@lru_cache
def _own_stream(device: int) -> Any:
    return _cuda().Stream(device, priority=_HIGH_PRIORITY)
