"""``PagePrefault`` maps a buffer's memory pages into RAM before they are written (prefaulting)."""

from __future__ import annotations

import mmap
from contextlib import closing

import pytest

from procguard.client.healing import fetch
from procguard.client.healing.fetch import PagePrefault
from tests.harness.waiting import until

MEBIBYTE = 1 << 20


def resident_pages() -> int:
    with open("/proc/self/statm") as statm:
        return int(statm.read().split()[1])


def fresh(size_bytes: int) -> mmap.mmap:
    return mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def test_prefault_makes_pages_resident_before_they_are_written() -> None:
    memory = fresh(32 * MEBIBYTE)
    before = resident_pages()
    with closing(PagePrefault()) as prepare:
        prepare(memoryview(memory))
        until(lambda: resident_pages() - before >= 31 * MEBIBYTE // mmap.PAGESIZE)


def test_prefault_preserves_existing_contents() -> None:
    contents = bytes(range(256)) * 4096
    memory = fresh(len(contents))
    memory[:] = contents
    with closing(PagePrefault()) as prepare:
        for start in range(0, len(contents), 100_003):  # the slices are not aligned to page boundaries
            prepare(memoryview(memory)[start : start + 100_003])
        prepare(memoryview(memory)[5:17])
    assert memory[:] == contents


def test_closing_the_prefaulter_releases_its_memoryview_of_the_buffer() -> None:
    memory = bytearray(MEBIBYTE)
    with closing(PagePrefault()) as prepare:
        prepare(memoryview(memory))
    memory.clear()  # resizing raises BufferError if a memoryview of the buffer still exists


def test_prefault_does_nothing_without_kernel_support(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetch, "_MADV_POPULATE_WRITE", 9999)
    memory = fresh(32 * MEBIBYTE)
    before = resident_pages()
    with closing(PagePrefault()) as prepare:
        for start in range(0, len(memory), MEBIBYTE):
            prepare(memoryview(memory)[start : start + MEBIBYTE])
    assert resident_pages() - before < 16 * MEBIBYTE // mmap.PAGESIZE
    assert not any(memory[:MEBIBYTE])
