"""Lets a snapshot skip the frozen parameters that its buffer already holds.

``requires_grad=False`` only selects the candidates. Version counters miss writes through ``.data`` and NumPy,
so the proof that a parameter is unchanged comes from the kernel. Without that proof, as on a GPU, the
parameter is copied.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import torch

from procguard.adapters.torch.checkpointing.buffers import Buffer
from procguard.system.page_writes import PageWrites, Span, whole_pages

WATCHED_BYTES_MIN = 128 << 10
"""Copying a smaller tensor costs less than tracking it."""
WATCHES_MAX = 4096
"""Each watch can add two memory mappings, and Linux allows a process 65,530 by default."""
PAUSE_MAX = 1024
"""The most snapshots for which a parameter that keeps changing stays unwatched."""

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Watch:
    """A period in which the whole pages of a tensor have not changed."""

    address: int
    length: int
    pages: Span
    began: int
    """The number of the first snapshot in this period."""

    @cached_property
    def edges(self) -> list[tuple[int, int, memoryview]]:
        """The offsets and bytes of both ends, which share their pages with other data.

        The views do not own the memory. They are valid only while the tensor is at ``address``.
        """
        whole = memoryview((ctypes.c_char * self.length).from_address(self.address)).cast("B")
        head, tail = (each - self.address for each in self.pages)
        return [(0, head, whole[:head]), (tail, self.length, whole[tail:])]


class FrozenParameters:
    """Tracks the frozen parameters of one rank."""

    def __init__(self) -> None:
        self._watches: dict[str, _Watch] = {}
        self._pauses: dict[str, tuple[int, int]] = {}
        """By key, the number of the snapshot that watches it again, and the length of the next pause."""
        self._snapshots = 0

    @cached_property
    def _pages(self) -> PageWrites | None:
        try:
            return PageWrites()
        except OSError as error:
            _log.debug("Every snapshot copies the frozen parameters: %s", error)
            return None

    def copy(self, buffer: Buffer, sources: Mapping[str, torch.Tensor]) -> set[str]:
        """Bring frozen parameters up to date in ``buffer``. Return their keys; the caller copies the rest."""
        self._snapshots += 1
        candidates = {
            key: data
            for key, chunk in buffer.frozen.items()
            if chunk.length >= WATCHED_BYTES_MIN and _is_plain_memory(data := sources[key])
        }
        if not candidates:
            self._watches = {}
            return set()
        if (pages := self._pages) is None:
            return set()
        self._end_watches(pages, candidates)
        done, memory = set(), buffer.memory
        for key, data in candidates.items():
            watch = self._watches.get(key) or self._begin_watch(pages, key, data)
            if watch is not None and buffer.holds.get(key) is watch:
                start = buffer.frozen[key].start
                for first, end, content in watch.edges:
                    memory[start + first : start + end] = content
            elif watch is not None:
                buffer.views[key].copy_(data.detach())
                buffer.holds[key] = watch
            else:
                continue
            done.add(key)
        return done

    def close(self) -> None:
        if pages := vars(self).get("_pages"):
            pages.close()

    def _end_watches(self, pages: PageWrites, candidates: Mapping[str, torch.Tensor]) -> None:
        """This must precede any new watch, which erases the evidence for tensors that overlap it."""
        watches, self._watches = self._watches, {}
        unwritten = pages.unwritten([watch.pages for watch in watches.values()])
        for (key, watch), is_unwritten in zip(watches.items(), unwritten, strict=True):
            if (data := candidates.get(key)) is None:
                continue
            if is_unwritten and data.data_ptr() == watch.address and data.nbytes == watch.length:
                self._watches[key] = watch
                continue
            if self._snapshots - watch.began > PAUSE_MAX:
                self._pauses.pop(key, None)
            self._pause(key)

    def _begin_watch(self, pages: PageWrites, key: str, data: torch.Tensor) -> _Watch | None:
        if self._snapshots < self._pauses.get(key, (0, 0))[0] or len(self._watches) >= WATCHES_MAX:
            return None
        span = whole_pages(data.data_ptr(), data.nbytes)
        if data.is_pinned() or not pages.watch(span):  # a device can write to pinned memory
            self._pause(key)
            return None
        watch = self._watches[key] = _Watch(data.data_ptr(), data.nbytes, span, self._snapshots)
        return watch

    def _pause(self, key: str) -> None:
        """Back off, because a write to a watched tensor, such as an EMA update, faults on every page."""
        length = self._pauses.get(key, (0, 0))[1]
        self._pauses[key] = self._snapshots + length, min(PAUSE_MAX, 4 * length or 4)


def _is_plain_memory(data: torch.Tensor) -> bool:
    return data.is_cpu and data.is_contiguous() and not data.is_conj() and not data.is_neg()
