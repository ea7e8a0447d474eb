"""Proves that a tensor still holds what a resume has read into it, so that it is read only once.

A resume loads its state, lets the script repeat the start of its epoch, and loads the state again. Version
counters miss writes through ``.data``, so the proof comes from the kernel, or from a digest on the device.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import torch

from procguard.adapters.torch.checkpointing.frozen import WATCHES_MAX, can_track, evidence_on_host
from procguard.adapters.torch.state.digests import digests
from procguard.system.page_writes import PageWrites, whole_pages

DIGEST_PIECES = 4
"""A digest needs temporary memory of twice its input, which must stay below the size of the tensor."""


class _Filled(NamedTuple):
    source: object
    evidence: object


class FilledTensors:
    """The tensors of a first read. Close it before the first snapshot, which needs the write tracker."""

    def __init__(self) -> None:
        self._by_address: dict[int, _Filled] = {}
        self._is_recording = True
        self._pages: PageWrites | None = None
        with suppress(OSError):
            self._pages = PageWrites()

    def record(self, tensor: torch.Tensor, source: object) -> None:
        """Note that ``tensor`` was just filled. Equal values of ``source`` stand for the same bytes."""
        self._by_address.pop(tensor.data_ptr(), None)
        if not (self._is_recording and can_track(tensor)):
            return
        if tensor.is_cuda or (tensor.is_cpu and self._watch(tensor)):
            self._by_address[tensor.data_ptr()] = _Filled(source, _evidence_of(tensor))

    def stop_recording(self) -> None:
        """Call before the script runs. A later watch would erase its writes to overlapping tensors."""
        self._is_recording = False

    def holds(self, tensor: torch.Tensor, source: object) -> bool:
        """Return whether it is certain that ``tensor`` has the bytes of ``source``."""
        filled = self._by_address.get(tensor.data_ptr())
        if filled is None or filled.source != source or not can_track(tensor):
            return False
        if tensor.is_cpu and not self._is_unwritten(tensor):
            return False
        return filled.evidence == _evidence_of(tensor)

    def close(self) -> None:
        self.stop_recording()
        self._by_address.clear()
        if self._pages is not None:
            self._pages.close()

    def _watch(self, tensor: torch.Tensor) -> bool:
        if self._pages is None or len(self._by_address) >= WATCHES_MAX:
            return False
        return self._pages.watch(whole_pages(tensor.data_ptr(), tensor.nbytes))

    def _is_unwritten(self, tensor: torch.Tensor) -> bool:
        # The kernel does not see a GPU's writes to pinned memory.
        if self._pages is None or tensor.is_pinned():
            return False
        return all(self._pages.unwritten([whole_pages(tensor.data_ptr(), tensor.nbytes)]))


def _evidence_of(tensor: torch.Tensor) -> object:
    """Return a value that reveals changes. On the host, it covers the ends outside of the watched pages."""
    if tensor.is_cpu:
        return evidence_on_host(tensor)
    try:
        return digests(tensor.view(-1).chunk(DIGEST_PIECES))
    except torch.OutOfMemoryError:  # a second read needs no device memory
        return object()
