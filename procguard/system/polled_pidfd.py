"""Emulates pidfds for gVisor, kernels before 5.4, and seccomp profiles that block pidfds.

The caller receives the read end of a pipe, and polls and closes it like a pidfd. One thread checks the
processes with psutil. When a process has exited, the thread writes a byte to that process's pipe.
``kernel_calls`` selects this fallback.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import select
import threading
import time

import psutil

_log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.05


class PolledProcess:
    """The process behind one emulated pidfd."""

    def __init__(self, process: psutil.Process, write_fd: int) -> None:
        self.pid = process.pid
        self.write_fd = write_fd
        self.notified = False
        self._process = process

    def exists(self) -> bool:
        """Whether the process is running or a zombie. False if its PID was reused."""
        return self._process.is_running()

    def has_exited(self) -> bool:
        """Whether all threads of the process have exited."""
        try:
            if not self.exists():
                return True
            return self._process.status() == psutil.STATUS_ZOMBIE and self._process.num_threads() <= 1
        except psutil.NoSuchProcess:
            return True
        except (psutil.Error, OSError):  # an error such as EMFILE does not mean that the process exited
            return False


class Poller:
    """Polls all watched processes on one thread, which runs only while an emulated pidfd is open."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_inode: dict[int, PolledProcess] = {}
        self._logged = False
        os.register_at_fork(after_in_child=self._reset)

    def log_fallback(self, reason: OSError) -> None:
        """Warn once that pidfds are being emulated."""
        if not self._logged:
            self._logged = True
            _log.warning(
                "pidfd is unavailable (%s); polling for process exits with psutil every %d ms",
                reason.strerror,
                POLL_INTERVAL_S * 1000,
            )

    def open(self, pid: int) -> int:
        """Return a descriptor that becomes readable when the process exits."""
        try:
            process = psutil.Process(pid)
        except (psutil.NoSuchProcess, ValueError):
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None
        read_fd, write_fd = os.pipe()
        with self._lock:
            if not self._by_inode:
                threading.Thread(target=self._run, name="procguard-pid-poller", daemon=True).start()
            self._by_inode[os.fstat(read_fd).st_ino] = PolledProcess(process, write_fd)
        return read_fd

    def find(self, inode: int) -> PolledProcess | None:
        """Look up a process by the inode of its pipe, because descriptor numbers are reused."""
        return self._by_inode.get(inode)

    def _run(self) -> None:
        while True:
            time.sleep(POLL_INTERVAL_S)
            with self._lock:
                self._drop_closed()
                if not self._by_inode:
                    return
                running = [process for process in self._by_inode.values() if not process.notified]
            for process in running:
                if process.has_exited():
                    process.notified = True
                    with contextlib.suppress(BrokenPipeError):
                        os.write(process.write_fd, b"\0")

    def _drop_closed(self) -> None:
        """Forget the pidfds that their callers have closed. A pipe without a reader reports ``POLLERR``."""
        inodes = {process.write_fd: inode for inode, process in self._by_inode.items()}
        poll = select.poll()
        for fd in inodes:
            poll.register(fd, select.POLLERR)
        for fd, _ in poll.poll(0):
            del self._by_inode[inodes[fd]]
            os.close(fd)

    def _reset(self) -> None:
        for process in self._by_inode.values():
            os.close(process.write_fd)
        self._lock = threading.Lock()
        self._by_inode = {}


poller = Poller()
