"""Finds the thread that holds a worker's GIL, which ``faulthandler`` does not show.

At startup, the worker finds the address of the GIL in its own memory. If the worker stops responding, the
launcher reads the GIL at that address. Both processes use ``/proc`` and never write to the memory.

CPython's GIL is a struct whose first fields are the switch interval, the last holder's thread state, a
``locked`` flag, and the number of thread switches.
"""

from __future__ import annotations

import os
import struct
import sys
from collections.abc import Sequence
from typing import NamedTuple

RUNTIME_SCAN_BYTES = 256 << 10
THREAD_STATE_BYTES = 256
_GIL = struct.Struct("LPiL")


class Holder(NamedTuple):
    """The thread that holds the GIL. Two equal samples mean that the GIL did not change hands in between."""

    thread: int
    switches: int


def locate() -> tuple[int, int] | None:
    """Return the address of the GIL, and the offset of the thread ID within a thread state.

    Call this while the process has only one thread.
    """
    try:
        import ctypes
        from _thread import get_ident

        runtime = ctypes.addressof(ctypes.c_char.in_dll(ctypes.pythonapi, "_PyRuntime"))
        state = ctypes.PYFUNCTYPE(ctypes.c_void_p)(("PyThreadState_Get", ctypes.pythonapi))()
        # The offsets depend on the Python version, so search for known values: this thread holds the GIL.
        start = struct.pack("LP", round(sys.getswitchinterval() * 1e6), state)
        return (
            runtime + _read("self", runtime, RUNTIME_SCAN_BYTES).index(start),
            _read("self", state, THREAD_STATE_BYTES).index(struct.pack("L", get_ident())),
        )
    except (ImportError, AttributeError, OSError, ValueError):  # unsupported interpreter or struct layout
        return None


def holder(pid: int, location: Sequence[int] | None) -> Holder | None:
    """Return the holder of a process's GIL, or None if the GIL is free or cannot be read."""
    if not location:
        return None
    gil_address, thread_id_offset = location
    try:
        _, state, is_locked, switches = _GIL.unpack(_read(pid, gil_address, _GIL.size))
        (thread,) = struct.unpack("L", _read(pid, state + thread_id_offset, struct.calcsize("L")))
    except (OSError, OverflowError, struct.error):
        return None
    return Holder(thread, switches) if is_locked == 1 else None


def _read(pid: int | str, address: int, size: int) -> bytes:
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        return os.pread(memory.fileno(), size, address)
