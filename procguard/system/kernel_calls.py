"""Portable wrappers for Linux system calls. The linter bans the equivalents in ``os`` and ``signal``.

uv and conda build Python on old systems, so ``os`` may lack calls that the running kernel supports. In that
case, the wrappers call libc through ctypes, or use plain reads and writes. If the kernel lacks pidfds or a
sandbox blocks them, the ``polled_pidfd`` module emulates them with pipes. Each lint suppression below marks
the one permitted use.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import select
import signal
import stat
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from procguard.system.polled_pidfd import PolledProcess, Poller

P_PIDFD: int = getattr(os, "P_PIDFD", 3)
_MFD_CLOEXEC = 1
_EVENTFD_BYTES = 8
_FALLOC_FL_COLLAPSE_RANGE = 0x08
_MADV_POPULATE_WRITE = 23
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
# These system call numbers are the same on all architectures.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434


def memfd_create(name: str) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)  # noqa: TID251
    return _call("memfd_create", name.encode(), _MFD_CLOEXEC)


def eventfd(count: int = 0) -> int:
    """Return a non-blocking, non-inheritable eventfd."""
    flags = os.O_NONBLOCK | os.O_CLOEXEC  # the EFD_ flags have the same values
    if hasattr(os, "eventfd"):
        return os.eventfd(count, flags)  # noqa: TID251
    return _call("eventfd", count, flags)


def eventfd_read(descriptor: int) -> int:
    return int.from_bytes(os.read(descriptor, _EVENTFD_BYTES), sys.byteorder)


def eventfd_write(descriptor: int, count: int) -> None:
    os.write(descriptor, count.to_bytes(_EVENTFD_BYTES, sys.byteorder))


def sendfile(target: int, source: int, offset: int, size: int) -> int:
    if hasattr(os, "sendfile"):
        return os.sendfile(target, source, offset, size)  # noqa: TID251
    return os.write(target, os.pread(source, size, offset))


def pread_into(descriptor: int, buffer: memoryview, offset: int) -> int:
    """Read into a buffer of bytes, and return the number of bytes read."""
    if hasattr(os, "preadv"):
        return os.preadv(descriptor, [buffer], offset)  # noqa: TID251
    content = os.pread(descriptor, len(buffer), offset)
    buffer[: len(content)] = content
    return len(content)


def posix_fallocate(descriptor: int, start: int, size: int) -> None:
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, start, size)  # noqa: TID251
    else:
        _call("fallocate", descriptor, 0, start, size)


def populate(address: int, size: int) -> bool:
    """Allocate whole pages in one call, as writes would. Returns False on failure, as before Linux 5.14."""
    try:
        return _call("madvise", address, size, _MADV_POPULATE_WRITE) == 0
    except OSError:
        return False


def sched_getaffinity() -> set[int]:
    """Return the cores that the calling thread may run on."""
    if hasattr(os, "sched_getaffinity"):
        return os.sched_getaffinity(0)  # noqa: TID251
    with open("/proc/thread-self/status", "rb") as status:
        (line,) = [line for line in status if line.startswith(b"Cpus_allowed:")]
    mask = int(line.split()[1].replace(b",", b""), 16)
    return {core for core in range(mask.bit_length()) if mask >> core & 1}


def collapse_range(descriptor: int, start: int, size: int) -> bool:
    """Atomically remove whole blocks from a file. Returns False if unsupported; ext4 and XFS support it."""
    try:
        return _call("fallocate", descriptor, _FALLOC_FL_COLLAPSE_RANGE, start, size) == 0
    except OSError:
        return False


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits."""
    if (reason := _probe_pidfd_support()) is None:
        return _native_pidfd_open(pid)
    _poller().log_fallback(reason)
    return _poller().open(pid)


def pidfd_from_parent(pidfd: int) -> int:
    """Make an inherited pidfd usable for detecting the exit of this process's parent.

    A native pidfd already works. An emulated pidfd relies on a polling thread that dies with the parent, so
    this process starts polling for itself. The descriptor number does not change.
    """
    if _is_emulated(pidfd):
        with contextlib.suppress(ProcessLookupError):
            reopened = _poller().open(os.getppid())
            # If the old pidfd is already readable, the parent has exited, and ``getppid`` may have returned
            # another process. Keep the old pidfd in that case.
            if not select.select([pidfd], [], [], 0)[0]:
                os.dup2(reopened, pidfd, inheritable=False)
            os.close(reopened)
    return pidfd


def pidfd_wait(pidfd: int, options: int) -> os.waitid_result | None:
    """Like ``os.waitid(P_PIDFD, ...)``, but also accepts an emulated pidfd."""
    if (process := polled_process(pidfd)) is None:
        return os.waitid(P_PIDFD, pidfd, options)
    if not process.exists():
        raise ChildProcessError(errno.ECHILD, os.strerror(errno.ECHILD))
    return os.waitid(os.P_PID, process.pid, options)


def polled_process(pidfd: int) -> PolledProcess | None:
    """Return the process behind an emulated pidfd, or None for a native pidfd."""
    return _poller().find(os.fstat(pidfd).st_ino) if _is_emulated(pidfd) else None


def _is_emulated(pidfd: int) -> bool:
    try:
        return stat.S_ISFIFO(os.fstat(pidfd).st_mode)
    except OSError:
        return False


def _poller() -> Poller:
    from procguard.system.polled_pidfd import poller  # imports psutil, which most systems never need

    return poller


@functools.cache
def _probe_pidfd_support() -> OSError | None:
    """Return the error from opening, signaling or waiting on a pidfd, or None if all three work.

    Linux 5.3 cannot wait on a pidfd, and seccomp can block any of the calls.
    """
    try:
        pidfd = _native_pidfd_open(os.getpid())
        try:
            pidfd_send_signal(pidfd, 0)
            with contextlib.suppress(ChildProcessError):
                pidfd_wait(pidfd, os.WEXITED | os.WNOHANG)
        finally:
            os.close(pidfd)
    except OSError as error:
        if error.errno in _OUT_OF_RESOURCES:  # transient, so it must not be cached as a lack of support
            raise
        return error.with_traceback(None)
    return None


def _native_pidfd_open(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)  # noqa: TID251
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    if (process := polled_process(pidfd)) is not None:
        if not process.exists():
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        os.kill(process.pid, number)
    elif hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)  # noqa: TID251
    else:
        _call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _call(function: str, *arguments: int | bytes) -> int:
    import ctypes  # imported lazily, because most systems never need it

    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, function):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    sized = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    result = int(getattr(libc, function)(*sized))
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result
