"""Copies tensors into the shared memory of a snapshot."""

from __future__ import annotations

import logging
import mmap
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

import torch

from procguard.adapters.torch import internals
from procguard.snapshots.format import Chunk
from procguard.snapshots.slots import Slot

RESERVED_METADATA_BYTES = 64 << 10

_log = logging.getLogger(__name__)


class Buffer:
    """A memory-mapped ``Slot``, with a tensor view of each chunk."""

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.chunks: tuple[Chunk, ...] | None = None
        self.views: dict[str, torch.Tensor] = {}
        """The views by tensor key. Tied tensors share their memory, and have only one entry."""
        self.memory = memoryview(b"")
        self.frozen: dict[str, Chunk] = {}
        """The chunks of those views that hold frozen parameters."""
        self.holds: dict[str, object] = {}
        """Identifies the content of each frozen parameter's view. See ``FrozenParameters``."""
        self._unpin: Callable[[], Any] = lambda: None

    def allocate(
        self, chunks: tuple[Chunk, ...], end: int, spare_bytes: Callable[[], int], pin_memory: bool
    ) -> None:
        """Allocate and map the memory for ``chunks``, which end at byte ``end``, or raise ``MemoryError``."""
        self.unmap()
        self.slot.reserve(end + RESERVED_METADATA_BYTES, spare_bytes)
        try:
            memory = mmap.mmap(self.slot.descriptor, end, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
        except OSError as error:
            raise MemoryError(str(error)) from None
        whole = torch.frombuffer(memory, dtype=torch.uint8)
        if pin_memory:
            self._pin(whole)
        for chunk in {each.start: each for each in chunks}.values():
            view = whole[chunk.start : chunk.start + chunk.length].view(getattr(torch, chunk.dtype))
            self.views[chunk.key] = view.view(chunk.sizes)
            if chunk.is_frozen:
                self.frozen[chunk.key] = chunk
        self.chunks, self.memory = chunks, memoryview(memory)

    def unmap(self) -> None:
        self._unpin()
        self.chunks, self.views = None, {}
        self.memory, self.frozen, self.holds = memoryview(b""), {}, {}

    def release(self) -> None:
        self.unmap()
        self.slot.release()

    def _pin(self, whole: torch.Tensor) -> None:
        runtime = torch.cuda.cudart()
        if status := int(runtime.cudaHostRegister(whole.data_ptr(), whole.numel(), 0)):
            _log.warning("Snapshots are slower, because CUDA could not pin their memory (error %d)", status)
            # CUDA keeps the error until the next kernel launch reads it. PyTorch has no call that clears it.
            with suppress(RuntimeError):
                torch.ones(1, device="cuda")
            return
        self._unpin = unpin = weakref.finalize(self, lambda: runtime.cudaHostUnregister(whole.data_ptr()))
        unpin.atexit = False


class Copy:
    """Pending copies of ``(target, source)`` tensor pairs. Any thread can call ``run`` to perform them.

    A CUDA copy waits for the work that was queued on the current stream when this object was created. The
    sources must not change until ``run`` returns.
    """

    def __init__(self, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
        self._pairs = pairs
        devices = {source.device for _, source in pairs if source.is_cuda}
        self._events = {device: torch.cuda.current_stream(device).record_event() for device in devices}

    @property
    def uses_cpu(self) -> bool:
        return not self._events

    def run(self) -> None:
        """Perform the copies, and block until they are complete."""
        if self._pairs and not self._events:
            with torch.no_grad():
                internals.copy_all(*zip(*self._pairs, strict=True))  # releases the GIL only once
            return
        by_kind: dict[tuple[torch.device, torch.dtype], tuple[list[Any], list[Any]]] = {}
        for target, source in self._pairs:
            targets, sources = by_kind.setdefault((source.device, source.dtype), ([], []))
            targets.append(target)
            sources.append(source)
        with torch.no_grad():
            for (device, _), (targets, sources) in by_kind.items():
                if device.type != "cuda":
                    internals.copy_all(targets, sources)
                    continue
                with torch.cuda.stream(stream := _side_stream(device)):
                    stream.wait_event(self._events[device])
                    internals.copy_all(targets, sources, non_blocking=True)
        for device in self._events:
            _side_stream(device).synchronize()


@cache
def _side_stream(device: torch.device) -> Any:
    return torch.cuda.Stream(device)
