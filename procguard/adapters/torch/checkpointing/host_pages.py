"""Gives new host memory its pages before a copy, because a fault per page costs more than the copy."""

from __future__ import annotations

import mmap
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import torch

from procguard.arrays.dtensors import local
from procguard.system.kernel_calls import populate, sched_getaffinity
from procguard.system.page_writes import whole_pages

POPULATED_BYTES_MIN = 128 << 10
PIECE_BYTES = 32 << 20
THREADS_MAX = 4


def populated(tensor: torch.Tensor) -> torch.Tensor:
    """Allocate the pages of a newly created tensor if it is in host memory, and return the tensor."""
    data = local(tensor)
    if data.is_cpu and data.nbytes >= POPULATED_BYTES_MIN:
        _populate(data)
    return tensor


def map_populated(descriptor: int, size: int, *, is_new: bool) -> torch.Tensor:
    """Map shared memory as a tensor of bytes. The kernel must zero new pages, so threads share that work."""
    if is_new and size > PIECE_BYTES:
        whole = torch.frombuffer(mmap.mmap(descriptor, size), dtype=torch.uint8)
        threads = ThreadPoolExecutor(min(THREADS_MAX, len(sched_getaffinity())), "procguard-pages")
        with suppress(RuntimeError), threads:  # an exit handler cannot start threads
            if all(threads.map(_populate, whole.split(PIECE_BYTES))):
                return whole
    memory = mmap.mmap(descriptor, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
    return torch.frombuffer(memory, dtype=torch.uint8)


def _populate(tensor: torch.Tensor) -> bool:
    start, end = whole_pages(tensor.data_ptr(), tensor.nbytes)
    return populate(start, end - start)
