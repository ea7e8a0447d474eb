"""The kernel's record of which pages were written."""

from __future__ import annotations

import ctypes
import mmap
import os
from contextlib import closing

import pytest

from procguard.system.page_writes import PageWrites, whole_pages

PAGE = mmap.PAGESIZE


@pytest.fixture
def tracker():
    try:
        tracker = PageWrites()
    except OSError as error:
        pytest.skip(str(error))
    with closing(tracker):
        yield tracker


def mapped(pages, flags=mmap.MAP_PRIVATE, descriptor=-1):
    """Return memory that is present, and the span of each of its pages."""
    memory = mmap.mmap(descriptor, pages * PAGE, flags=flags)
    if descriptor < 0:
        memory.write(b"x" * len(memory))
    assert memory[::PAGE]
    start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    return memory, [(each, each + PAGE) for each in range(start, start + len(memory), PAGE)]


def test_whole_pages_exclude_both_partial_ends():
    assert whole_pages(PAGE + 1, 3 * PAGE) == (2 * PAGE, 4 * PAGE)
    assert whole_pages(PAGE, 3 * PAGE) == (PAGE, 4 * PAGE)


def test_exactly_the_written_pages_are_reported_even_if_there_are_many(tracker):
    memory, spans = mapped(3000)
    whole = spans[0][0], spans[-1][1]
    assert tracker.unwritten([whole]) == [False]
    assert tracker.watch(whole)
    assert tracker.unwritten([whole]) == [True]
    memory[:: 2 * PAGE] = b"y" * 1500
    assert tracker.unwritten([whole, *spans]) == [False, *[False, True] * 1500]


def test_system_calls_and_discarded_pages_count_as_writes_but_a_forked_child_does_not(tracker):
    memory, spans = mapped(3)
    assert all(map(tracker.watch, spans))
    with open("/dev/zero", "rb", buffering=0) as zeros, memoryview(memory) as view:
        zeros.readinto(view[:8])
    memory.madvise(mmap.MADV_DONTNEED, PAGE, PAGE)
    if not (child := os.fork()):
        memory[-1] = 0
        os._exit(tracker.watch(spans[0]))
    assert os.waitpid(child, 0)[1] == 0
    assert tracker.unwritten(spans) == [False, False, True]


def test_memory_that_another_process_can_change_is_not_watched(tracker, tmp_path):
    (tmp_path / "file").write_bytes(bytes(PAGE))
    with (tmp_path / "file").open("r+b") as file:
        for _memory, spans in (mapped(1, mmap.MAP_SHARED), mapped(1, mmap.MAP_PRIVATE, file.fileno())):
            assert not tracker.watch(spans[0])


def test_a_process_has_one_tracker_at_a_time(tracker):
    with pytest.raises(OSError, match="already"):
        PageWrites()
    tracker.close()
    PageWrites().close()
