"""CUDA stream helpers for copying model state while a collective is pending.

The training stream may be blocked in an all-reduce. A recovering replica joins that all-reduce only after it
has received the model state, so copying the state on the training stream would deadlock. The copy therefore
runs on a side stream, and waits only for kernels that were queued before the current step.

Without CUDA this module does nothing. It never imports PyTorch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from procguard.system.cuda.devices import initialized_cuda, used_device
from procguard.system.cuda.threads import in_stream, on_device, private_stream


class QueuedWork:
    """Marks the work queued so far on this thread's current CUDA stream, by recording an event."""

    def __init__(self) -> None:
        self._stream = current_stream()
        self._event = None if self._stream is None else self._stream.record_event()

    @contextmanager
    def wait_and_use_side_stream(self) -> Iterator[None]:
        """Wait for the queued work to finish, then run the ``with`` block on a side stream."""
        if self._event is None:
            yield
            return
        with in_stream(private_stream(self._stream.device.index, "healing")):
            self._event.synchronize()
            yield


def current_stream() -> Any:
    device = used_device()
    return None if device is None else initialized_cuda().current_stream(device)


def finish_writes(buffers: Sequence[Any]) -> None:
    """Wait for this thread's writes to CUDA tensors, so that other threads can read them on any stream."""
    for device in {buffer.device for buffer in buffers if getattr(buffer, "is_cuda", False)}:
        with on_device(device):
            initialized_cuda().current_stream(device).synchronize()
