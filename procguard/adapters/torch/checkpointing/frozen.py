"""Proves that frozen parameters are unchanged, so that they are copied, compared and written only once.

``requires_grad=False`` only selects the candidates. Version counters miss writes through ``.data`` and NumPy,
so the proof comes from the kernel in host memory, and from a hash of all bytes on a GPU. A parameter without
that proof is treated like any other tensor.

A tracked parameter has a random *content ID*, which it keeps for as long as the proof holds. A snapshot skips
the parameter if its buffer already holds that ID. In host memory, ``PageWrites`` write-protects the
parameter's pages, and the kernel reports which of them were written since.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Mapping
from functools import cached_property
from operator import attrgetter
from typing import NamedTuple
from uuid import uuid4

import torch

from procguard.adapters.torch.checkpointing.saving.device_hashes import DeviceHasher, is_hashable
from procguard.system.page_writes import PageWrites, Span, whole_pages

WATCHED_BYTES_MIN = 128 << 10
"""Copying a smaller tensor costs less than tracking it."""
WATCHES_MAX = 4096
"""Each watch can add two memory mappings, and Linux allows a process 65,530 by default."""
PAUSE_MAX = 1024
"""The most snapshots for which a parameter that keeps changing stays unwatched."""
_form_of = attrgetter("shape", "dtype", "device")

_log = logging.getLogger(__name__)


class _Evidence(NamedTuple):
    """A value that differs after any change to a tensor, except for a write to ``pages``."""

    form: object
    content: object
    pages: Span | None


class _Watch(NamedTuple):
    """A period in which a tensor has not changed."""

    content_id: str
    evidence: _Evidence
    began: int
    """The number of the first snapshot in this period."""


class _Pause(NamedTuple):
    """A period in which a tensor that keeps changing is not watched."""

    until: int
    """The number of the snapshot that watches it again."""
    next_length: int


_NO_PAUSE = _Pause(until=0, next_length=0)


class FrozenParameters:
    """Tracks the frozen parameters of one rank."""

    def __init__(self) -> None:
        self._watches: dict[str, _Watch] = {}
        self._pauses: dict[str, _Pause] = {}
        self._snapshots = 0
        self._hasher = DeviceHasher()

    @cached_property
    def _pages(self) -> PageWrites | None:
        try:
            return PageWrites()
        except OSError as error:
            _log.debug("Every snapshot copies the frozen parameters in host memory: %s", error)
            return None

    def content_ids(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
        """Return an ID for each tensor that can be tracked. A changed tensor never has an earlier ID."""
        self._snapshots += 1
        found = self._evidence_of(
            {key: data for key, data in tensors.items() if can_track(data) and not self._is_paused(key)}
        )
        self._end_watches(found)
        for key, evidence in found.items():
            if key not in self._watches and not self._is_paused(key):
                self._begin_watch(key, tensors[key], evidence)
        return {key: watch.content_id for key, watch in self._watches.items()}

    def close(self) -> None:
        if pages := vars(self).get("_pages"):
            pages.close()

    def _evidence_of(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, _Evidence]:
        found = {key: evidence_on_host(data) for key, data in tensors.items() if data.is_cpu and self._pages}
        on_device = {key: data for key, data in tensors.items() if data.is_cuda and is_hashable(data)}
        try:
            hashes = self._hasher.hashes(list(on_device.values()))
        except torch.OutOfMemoryError:  # a copy needs no device memory
            return found
        for (key, data), content in zip(on_device.items(), hashes, strict=True):
            found[key] = _Evidence(_form_of(data), content, None)
        return found

    def _end_watches(self, found: Mapping[str, _Evidence]) -> None:
        """End the watches of the tensors that have changed or disappeared.

        This must precede any new watch, which erases the evidence for tensors that overlap it.
        """
        watches, self._watches = self._watches, {}
        spans = [span for watch in watches.values() if (span := watch.evidence.pages)]
        unwritten = self._pages.unwritten(spans) if spans and self._pages else []
        written = {span for span, is_unwritten in zip(spans, unwritten, strict=True) if not is_unwritten}
        for key, watch in watches.items():
            if found.get(key) == watch.evidence and watch.evidence.pages not in written:
                self._watches[key] = watch
            elif key in found:
                # A tensor that was unchanged for this long starts its backoff over.
                if self._snapshots - watch.began > PAUSE_MAX:
                    self._pauses.pop(key, None)
                self._pause(key)

    def _begin_watch(self, key: str, data: torch.Tensor, evidence: _Evidence) -> None:
        if evidence.pages is not None:
            if self._pages is None or len(self._watches) >= WATCHES_MAX:
                return
            if data.is_pinned() or not self._pages.watch(evidence.pages):  # DMA can write to pinned memory
                self._pause(key)
                return
        self._watches[key] = _Watch(uuid4().hex, evidence, self._snapshots)

    def _is_paused(self, key: str) -> bool:
        return self._snapshots < self._pauses.get(key, _NO_PAUSE).until

    def _pause(self, key: str) -> None:
        """Back off, because a write to a watched tensor, such as an EMA update, faults on every page."""
        length = self._pauses.get(key, _NO_PAUSE).next_length
        self._pauses[key] = _Pause(self._snapshots + length, min(PAUSE_MAX, 4 * length or 4))


def evidence_on_host(data: torch.Tensor) -> _Evidence:
    """Return the evidence for a tensor in host memory.

    Both ends of a tensor share their pages with other data, so their bytes are compared.
    """
    address = data.data_ptr()
    length = data.nbytes
    first, end = pages = whole_pages(address, length)
    edges = ctypes.string_at(address, first - address), ctypes.string_at(end, address + length - end)
    return _Evidence(_form_of(data), edges, pages)


def can_track(data: torch.Tensor) -> bool:
    is_plain = (
        data.nbytes >= WATCHED_BYTES_MIN and data.is_contiguous() and not (data.is_conj() or data.is_neg())
    )
    return is_plain and data.untyped_storage().nbytes() >= data.nbytes  # offloading can free the storage
