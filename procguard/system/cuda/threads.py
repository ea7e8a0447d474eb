"""Lets ProcGuard's threads use CUDA without disturbing the script.

A new thread has two defaults that would harm the job:

- Its device is GPU 0. Almost any CUDA call creates a context there, in the memory of another rank.
- Its capture mode is *global*. If it allocates, synchronizes or queries an event while the script captures a
  CUDA graph, that capture fails.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any

from .devices import used_device

CU_STREAM_CAPTURE_MODE_RELAXED = 2
CU_STREAM_NON_BLOCKING = 1


@contextmanager
def on_device(device: Any) -> Iterator[None]:
    """Run the block's CUDA calls on ``device``, and apart from any graph capture. None has no effect."""
    if device is None:
        yield
        return
    # Unlike ``torch.cuda.stream``, this returns to the previous device without creating its context.
    with sys.modules["torch"].cuda.device(device):
        previous = _exchange_capture_mode(CU_STREAM_CAPTURE_MODE_RELAXED)
        try:
            yield
        finally:
            _exchange_capture_mode(previous)


def on_used_device() -> AbstractContextManager[None]:
    """Like ``on_device``, for calls that need some context, but no particular GPU."""
    return on_device(used_device())


@contextmanager
def in_stream(stream: Any) -> Iterator[None]:
    """Like ``torch.cuda.stream(stream)``, but within ``on_device``."""
    if stream is None:
        yield
        return
    with on_device(stream.device), sys.modules["torch"].cuda.stream(stream):
        yield


@cache
def private_stream(device: int, purpose: str) -> Any:
    """Return the process's stream for ``purpose`` on a GPU.

    ``torch.cuda.Stream()`` hands out the same 32 streams in turn. The script might capture a graph in such a
    stream, which would then include ProcGuard's work, or NCCL might block it.
    """
    cuda = sys.modules["torch"].cuda
    handle = ctypes.c_void_p()
    with on_device(device):
        cuda.mem_get_info(device)  # a runtime call gives this thread the context that the driver needs
        if (driver := _driver()) and driver.cuStreamCreate(ctypes.byref(handle), CU_STREAM_NON_BLOCKING) == 0:
            return cuda.ExternalStream(handle.value, device)
        return cuda.Stream(device, priority=-1)  # by default, NCCL and captures use another pool


def _exchange_capture_mode(mode: int) -> int:
    """Set this thread's capture mode, and return the previous one. PyTorch has no binding for it."""
    exchanged = ctypes.c_int(mode)
    if driver := _driver():
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(exchanged))
    return exchanged.value


@cache
def _driver() -> ctypes.CDLL | None:
    """Return the driver that PyTorch has loaded, or None with another vendor's GPUs."""
    try:
        return ctypes.PyDLL("libcuda.so.1", os.RTLD_NOLOAD)  # these calls are too short to release the GIL
    except OSError:
        return None
