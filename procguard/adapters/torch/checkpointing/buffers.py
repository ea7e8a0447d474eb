"""Copies tensors into the shared memory of a snapshot.

A *slot* is one shared memory file, which holds one rank's part of a snapshot. A *chunk* is the place of one
tensor or shard in it. A frozen parameter keeps its *content ID* while it is unchanged, so a buffer that holds
that ID need not copy it again.
"""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.host_pages import map_populated
from procguard.snapshots.format import Chunk
from procguard.snapshots.slots import Slot
from procguard.system.cuda.threads import in_stream, on_device, on_used_device, private_stream

RESERVED_METADATA_BYTES = 64 << 10
SLACK_BYTES_MIN = 128 << 10
SLACK_BYTES_MAX = 64 << 20
"""A mapping has room for a state that grows, because mapping and pinning it again takes seconds."""

_log = logging.getLogger(__name__)


class Buffer:
    """A memory-mapped ``Slot``, with a tensor view of each chunk."""

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.chunks: tuple[Chunk, ...] | None = None
        self.views: dict[str, torch.Tensor] = {}
        """The views by tensor key. Tied tensors share their memory, and have only one entry."""
        self.holds: dict[str, str] = {}
        """The content IDs of the views that hold frozen parameters. ``saving.copying`` sets them."""
        self._places: dict[str, Chunk] = {}
        self._whole: torch.Tensor | None = None
        self._wants_pinning = False
        self._unpin: Callable[[], Any] = lambda: None

    def fits(self, end: int, pin_memory: bool) -> bool:
        return self._whole is not None and end <= len(self._whole) and (self._wants_pinning or not pin_memory)

    def allocate(self, end: int, spare_bytes: Callable[[], int], pin_memory: bool) -> None:
        """Allocate and map at least ``end`` bytes, or raise ``MemoryError``. The content stays."""
        self.unmap()
        size = end + min(max(end // 64, SLACK_BYTES_MIN), SLACK_BYTES_MAX)
        # If most pages have yet to be allocated, several threads share that work.
        is_new = os.fstat(self.slot.descriptor).st_size < size // 2
        self.slot.reserve(size + RESERVED_METADATA_BYTES, spare_bytes)
        try:
            self._whole = map_populated(self.slot.descriptor, size, is_new=is_new)
        except OSError as error:
            raise MemoryError(str(error)) from None
        self._wants_pinning = pin_memory
        if pin_memory:
            with on_used_device():
                self._pin(self._whole)

    def arrange(self, chunks: tuple[Chunk, ...]) -> None:
        """Create the views. Only a chunk that stays in its place keeps its view and its content ID."""
        assert self._whole is not None
        # Tied tensors have the same start, and only the first of them gets a view.
        first_at = {chunk.start: chunk for chunk in reversed(chunks)}
        places = {chunk.key: chunk for chunk in reversed(first_at.values())}
        for key, chunk in self._places.items():
            if places.get(key) != chunk:
                self.views.pop(key, None)
                self.holds.pop(key, None)
        for key, chunk in places.items():
            if key not in self.views:
                view = self._whole[chunk.start : chunk.start + chunk.length].view(getattr(torch, chunk.dtype))
                # ``data`` shares the memory, but drops the intermediate tensors that a view keeps alive.
                self.views[key] = view.view(chunk.sizes).data
        self.chunks = chunks
        self._places = places

    def copy_of(self, keys: list[str], sources: Mapping[str, torch.Tensor]) -> Copy:
        return Copy([self.views[key] for key in keys], [sources[key] for key in keys])

    def unmap(self) -> None:
        self._unpin()
        self.chunks = None
        self.views = {}
        self._whole = None

    def release(self) -> None:
        self.unmap()
        self.holds = {}
        self.slot.release()

    def _pin(self, whole: torch.Tensor) -> None:
        runtime = torch.cuda.cudart()
        if status := int(runtime.cudaHostRegister(whole.data_ptr(), whole.numel(), 0)):
            _log.warning("Snapshots are slower, because CUDA could not pin their memory (error %d)", status)
            # CUDA keeps the error until the next kernel launch reads it. PyTorch has no call that clears it.
            with suppress(RuntimeError):
                torch.ones(1, device="cuda")
            return
        self._unpin = unpin = weakref.finalize(self, _unpin, whole)
        unpin.atexit = False


def _unpin(whole: torch.Tensor) -> None:
    with on_used_device():  # the garbage collector may call this on any thread
        torch.cuda.cudart().cudaHostUnregister(whole.data_ptr())


class Copy:
    """Pending copies from ``sources`` to ``targets``. Any thread can call ``run`` to perform them.

    A CUDA copy runs on a side stream, so that it overlaps with training. It waits for the work that was
    queued on the current stream when this object was created. The sources must not change until ``run``
    returns.
    """

    def __init__(self, targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
        self._targets = targets
        self._sources = sources
        devices = {source.device for source in sources if source.is_cuda}
        self._events = {device: torch.cuda.current_stream(device).record_event() for device in devices}

    def run(self) -> None:
        """Perform the copies, and block until they are complete."""
        if self._sources and not self._events:
            with torch.no_grad():
                internals.copy_all(self._targets, self._sources)  # releases the GIL only once
            return
        by_kind: dict[tuple[torch.device, torch.dtype], tuple[list[Any], list[Any]]] = {}
        for target, source in zip(self._targets, self._sources, strict=True):
            targets, sources = by_kind.setdefault((source.device, source.dtype), ([], []))
            targets.append(target)
            sources.append(source)
        with torch.no_grad():
            for (device, _), (targets, sources) in by_kind.items():
                if device.type != "cuda":
                    internals.copy_all(targets, sources)
                    continue
                stream = side_stream(device)
                with in_stream(stream):
                    stream.wait_event(self._events[device])
                    internals.copy_all(targets, sources, non_blocking=True)
        for device in self._events:
            with on_device(device):
                side_stream(device).synchronize()


class Versions:
    """Detects in-place changes of the tensors at ``keys``, which are read after training has continued."""

    def __init__(self, keys: Iterable[str], tensors: Mapping[str, torch.Tensor]) -> None:
        self._tensors = {key: tensors[key] for key in keys}
        self._seen = {key: internals.version_of(tensor) for key, tensor in self._tensors.items()}

    def changed(self) -> list[str]:
        return [
            key for key, tensor in self._tensors.items() if internals.version_of(tensor) != self._seen[key]
        ]


def side_stream(device: torch.device) -> Any:
    return private_stream(device.index, "snapshots")
