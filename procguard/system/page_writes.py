"""Finds the pages of this process that were not written since a given moment. Needs Linux 6.7.

A userfaultfd in asynchronous mode write-protects the pages. The kernel lifts the protection on the first
write, without a signal or a handler, and ``PAGEMAP_SCAN`` reports which pages still have it. This covers all
writes through this process's page tables, including those of system calls. It does not cover DMA.

Snapshots use it to prove that a frozen weight in host memory is unchanged, without reading the weight.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import platform
import struct
import threading
import weakref
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import ExitStack

from procguard.system.after_fork import close_in_children

Span = tuple[int, int]
"""The start and end address of whole pages."""

_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_USER_MODE_ONLY = 1  # needs no privilege
_API = 0xAA
_WP_UNPOPULATED = 1 << 13
_WP_ASYNC = 1 << 15
_UFFDIO_API = 0xC018AA3F
_UFFDIO_REGISTER = 0xC020AA00
_UFFDIO_WRITEPROTECT = 0xC018AA06
_REGISTER_MODE_WP = 2
_WRITEPROTECT_MODE_WP = 1
_PAGEMAP_SCAN = 0xC0606610
_TRACKED = 1
_WRITTEN = 2
_FILE = 4
_PRESENT = 8
_SWAPPED = 16
_SCAN = struct.Struct("12Q")
_REGION_FIELDS = 3
_REGIONS_PER_SCAN = 512

_exclusive = threading.Lock()


def whole_pages(address: int, length: int) -> Span:
    """Return the pages that lie completely inside a range of bytes."""
    return address + -address % mmap.PAGESIZE, (address + length) // mmap.PAGESIZE * mmap.PAGESIZE


class PageWrites:
    """The process's write tracker. There is at most one, because two could erase each other's evidence.

    Raises:
        OSError: the kernel or a sandbox does not support tracking, or another tracker is open.
    """

    def __init__(self) -> None:
        if (number := _USERFAULTFD.get(platform.machine())) is None:
            raise OSError(errno.ENOSYS, f"userfaultfd is not supported on {platform.machine()}")
        if not _exclusive.acquire(blocking=False):
            raise OSError(errno.EBUSY, "this process already tracks its writes")
        with ExitStack() as stack:
            stack.callback(_exclusive.release)
            flags = os.O_CLOEXEC | _USER_MODE_ONLY
            self._faults = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (number, flags)))
            if self._faults < 0:
                raise OSError(code := ctypes.get_errno(), f"userfaultfd: {os.strerror(code)}")
            stack.callback(os.close, self._faults)
            fcntl.ioctl(self._faults, _UFFDIO_API, struct.pack("3Q", _API, _WP_ASYNC | _WP_UNPOPULATED, 0))
            self._pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)
            stack.callback(os.close, self._pagemap)
            self._close = weakref.finalize(self, stack.pop_all().close)
        self._close.atexit = False  # an exit handler may still take a snapshot
        self._regions = (ctypes.c_uint64 * (_REGION_FIELDS * _REGIONS_PER_SCAN))()
        close_in_children(self)

    def watch(self, span: Span) -> bool:
        """Forget earlier writes to ``span``, and return whether later ones will be detected.

        They will not in shared memory or a mapped file, which other processes can change.
        """
        if not self._close.alive:
            return False
        start, end = span
        length = end - start
        try:
            if self._scan(span, without=_FILE, any_of=_PRESENT) != [span]:
                return False
            fcntl.ioctl(
                self._faults, _UFFDIO_REGISTER, struct.pack("4Q", start, length, _REGISTER_MODE_WP, 0)
            )
            fcntl.ioctl(
                self._faults, _UFFDIO_WRITEPROTECT, struct.pack("3Q", start, length, _WRITEPROTECT_MODE_WP)
            )
        except OSError:
            return False
        return True

    def unwritten(self, spans: Sequence[Span]) -> list[bool]:
        """Return for each span whether it is certain that nothing has written to it since ``watch``."""
        if not spans or not self._close.alive:
            return [False] * len(spans)
        whole = min(start for start, _ in spans), max(end for _, end in spans)
        try:
            clean = self._scan(whole, required=_TRACKED, without=_WRITTEN, any_of=_PRESENT | _SWAPPED)
        except OSError:
            clean = []
        # A span is unwritten if the last clean run that starts at or before it also covers its end.
        starts = [start for start, _ in clean]
        ends = [0, *(end for _, end in clean)]
        return [end <= ends[bisect_right(starts, start)] for start, end in spans]

    def close(self) -> None:
        self._close()

    def _scan(self, span: Span, *, required: int = 0, without: int, any_of: int) -> list[Span]:
        """Return the maximal runs of pages in ``span`` that are in the given categories."""
        found: list[Span] = []
        position, end = span
        output = ctypes.addressof(self._regions), _REGIONS_PER_SCAN, 0
        while position < end:
            # ``struct pm_scan_arg`` ends with the inverted, required, any-of and returned categories.
            categories = without, required | without, any_of, 0
            request = bytearray(_SCAN.pack(_SCAN.size, 0, position, end, 0, *output, *categories))
            count = fcntl.ioctl(self._pagemap, _PAGEMAP_SCAN, request)
            fields = self._regions[: _REGION_FIELDS * count]
            for first, last in zip(fields[::_REGION_FIELDS], fields[1::_REGION_FIELDS], strict=True):
                if found and position == first:  # this region continues the previous run
                    run_start, _ = found.pop()
                else:
                    run_start = first
                found.append((run_start, last))
                position = last
            if count < _REGIONS_PER_SCAN:
                break
        return found
