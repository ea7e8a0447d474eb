"""A mutex that immediately notifies another process when the thread holding it exits.

It is a *robust*, *process-shared* pthread mutex in memory that two processes map. A thread of one process
keeps the mutex locked for its whole lifetime, and the other process waits for the mutex. When the thread
starts to exit, before any memory is freed, the kernel walks the thread's list of robust locks, marks this one
"owner died" and wakes a waiter (``man 2 get_robust_list``). The kernel also does this on ``exec``, so the
waiter must check whether the thread really exited.

The memory is mapped through ctypes because Python unmaps its ``mmap`` objects during finalization, and the
kernel cannot mark an unmapped lock. A mapping made here is **never unmapped**, and costs one page per lock
until the process exits. An unmapped lock would also make the kernel skip the thread's remaining robust locks.

A forked child inherits the memory but not the list of robust locks, so its exit releases nothing.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os

MUTEX_BYTES = 64
"""The space reserved for a mutex, enough for any libc (40 bytes on x86-64, 48 on aarch64)."""

_ATTRIBUTE_BYTES = 64
_PROCESS_SHARED = 1
_ROBUST = 1
_MAP_FAILED = ctypes.c_void_p(-1).value

# CDLL, not PyDLL: its calls release the GIL, so a thread can wait in one of them.
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
]


def map_shared(fd: int, length_bytes: int) -> int:
    """Map the start of a file as shared memory, permanently, and return the address.

    Raises ``OSError`` if that fails or the file is too short, because access past its end causes SIGBUS.
    """
    if os.fstat(fd).st_size < length_bytes:
        raise OSError(errno.EINVAL, f"the file of descriptor {fd} is shorter than {length_bytes} bytes")
    address: int | None = _libc.mmap(
        None, length_bytes, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0
    )
    if address is None or address == _MAP_FAILED:
        raise _os_error(ctypes.get_errno())
    return address


class RobustMutex:
    """A mutex of ``MUTEX_BYTES`` at ``address`` in a shared mapping. Initialize it once with ``create``."""

    def __init__(self, address: int) -> None:
        self._pointer = ctypes.c_void_p(address)

    @classmethod
    def create(cls, address: int) -> RobustMutex:
        """Initialize a mutex in zeroed memory. Raises ``OSError`` if robust mutexes are unsupported."""
        if not hasattr(_libc, "pthread_mutexattr_setrobust"):
            raise _os_error(errno.ENOTSUP)
        mutex = cls(address)
        attributes = ctypes.create_string_buffer(_ATTRIBUTE_BYTES)
        _check(_libc.pthread_mutexattr_init(attributes))
        _check(_libc.pthread_mutexattr_setpshared(attributes, _PROCESS_SHARED))
        _check(_libc.pthread_mutexattr_setrobust(attributes, _ROBUST))
        _check(_libc.pthread_mutex_init(mutex._pointer, attributes))
        return mutex

    def hold(self) -> None:
        """Lock the mutex for the rest of the calling thread's life."""
        _check(_libc.pthread_mutex_lock(self._pointer))

    def wait_for_owner_exit(self) -> None:
        """Block, without the GIL, until the thread that holds the mutex exits. Call once per thread.

        On return, the calling thread owns the mutex, and any other waiters stay blocked. To wake the next
        waiter, the calling thread must exit while it still holds the mutex. If it unlocked the mutex, the
        next waiter would get an error, and any further waiters would never wake.

        Raises ``OSError`` if the mutex was not held.
        """
        result = _libc.pthread_mutex_lock(self._pointer)
        if result != errno.EOWNERDEAD:
            raise _os_error(result or errno.EINVAL)


def _check(result: int) -> None:
    """Raise the error that a pthread call returned. These calls do not set ``errno``."""
    if result != 0:
        raise _os_error(result)


def _os_error(code: int) -> OSError:
    return OSError(code, os.strerror(code))
