"""Lets the listener detect that its trainer is exiting, before the kernel frees the trainer's memory.

The *listener* is a separate process that monitors one trainer and sends its heartbeats to the lighthouse.

The trainer creates a ``WatchedProcess`` and passes its descriptors to the listener, which builds a
``ProcessWatcher`` from them. A pidfd, a pipe's EOF and a TCP FIN all signal an exit only after the memory is
freed, which takes 150 ms for 2 GiB. The EOF and the FIN also wait for any forked data loader worker that
holds the descriptors.

The trainer therefore holds a robust mutex in a page of memory that it shares with the listener. The kernel
releases that mutex within 0.2 ms of the start of the exit, however much memory the trainer has. The listener
then checks /proc to confirm the exit.

============================  ==============================  ============================
Observation                   Meaning                         Detected by
============================  ==============================  ============================
the main thread is exiting,   exiting or exited               mutex, or the next heartbeat
or its state is Z or X
``CoreDumping: 1``            crashed; the mutex stays held   the next heartbeat
                              until the dump is written
the /proc entry is gone       exited and reaped               pidfd
alive, but the mutex was      exec replaced the trainer       mutex
released by the main thread
alive, but the mutex was      only that thread exited         mutex; a later exit by pidfd
released by another thread                                    or the next heartbeat
============================  ==============================  ============================

In the table, "the next heartbeat" is the check of /proc that the listener makes for each heartbeat.

The page also holds the *status*: a few numbers that the trainer writes without a system call and the listener
reads for each heartbeat. Progress is therefore visible even while the trainer holds its GIL.

This module runs in both processes and uses no third-party packages. It makes no decisions about the job:
``session`` decides that exit code 0 means a graceful departure.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import select
import threading
import time
from dataclasses import dataclass
from typing import NamedTuple

from procguard.client.membership.robust_mutex import MUTEX_BYTES, RobustMutex, map_shared
from procguard.system.after_fork import own
from procguard.system.kernel_calls import memfd_create, pidfd_open
from procguard.system.proc import ProcEntry, ProcStat, reaped_exit_status

_log = logging.getLogger(__name__)

PAGE_BYTES = mmap.PAGESIZE
LEADER_POLLS_MAX = 20
"""How many times to check whether the trainer's main thread (the thread group leader) is exiting."""
LEADER_POLL_INTERVAL_S = 0.001
HANDOVER_PAUSE_S = 0.01

# Page layout: the mutex, then 64-bit words that start on a separate cache line.
_OWNER, _PHASE, _PROGRESS, _STEP, _STOPS, _COMPUTE_US, _NONFINITE_STEPS = range(7)
_SAVING, _SNAPSHOT_MS, _CHECKPOINT_MS, _CHECKPOINT_STEP = range(7, 11)
_Words = ctypes.c_uint64 * 11

# Values of the _SAVING word: nothing reported yet, checkpointing works, checkpointing is failing.
_UNSAVED, _SAVES, _FAILS_TO_SAVE = range(3)

_NO_OWNER, _OWNED_BY_LEADER, _OWNED_BY_THREAD = range(3)

Saved = tuple[float | None, float | None, int | None, bool]
"""Snapshot age and checkpoint age in seconds, the checkpoint's step, and whether saving is failing."""

_LETTER_GONE = "X"
_LETTER_UNKNOWN = "?"


@dataclass(frozen=True, slots=True)
class Death:
    """How the trainer exited. ``exit_code`` and ``signal`` are both None if the exit status is unavailable.

    ``core`` means that a core dump was or is being written. ``exec`` means that the process is alive, but has
    replaced its program.
    """

    exit_code: int | None = None
    signal: int | None = None
    core: bool = False
    exec: bool = False

    @classmethod
    def of_exit_status(cls, status: int | None) -> Death:
        """Decode a wait status: the signal in the low 7 bits, 0x80 for a core dump, then the exit code."""
        if status is None:
            return cls()
        if status & 0x7F:
            return cls(signal=status & 0x7F, core=bool(status & 0x80))
        return cls(exit_code=status >> 8 & 0xFF)


@dataclass(frozen=True, slots=True)
class ProcessState:
    """The result of one check of the trainer.

    ``letter`` is its scheduler state (``man 5 proc_pid_stat``), or ``?`` without /proc. ``death`` is set if
    it has exited.
    """

    letter: str
    core_dumping: bool = False
    death: Death | None = None


class Status(NamedTuple):
    """The values that the trainer last wrote to the shared page.

    ``progress`` is a counter that increases when the trainer makes progress. ``stops`` is the scope of the
    graceful stop that the trainer has requested: none, its replica or the whole job (a ``StopScope``).
    """

    phase: int
    progress: int
    step: int
    stops: int


class SharedStatus:
    """The words of a ``Status`` in the shared page.

    There is no lock or version counter, so a writer that is killed or stopped cannot block the reader. Each
    word is one aligned 64-bit store and cannot be torn. A reader may see words from two different writes.
    That is harmless, because each word is meaningful alone and the next heartbeat carries the complete
    update. No timeout depends on a single heartbeat. ``phase`` is stored last, so a reader that sees the new
    phase also sees its step (on x86; on other architectures, after a brief delay).
    """

    def __init__(self, words: ctypes.Array[ctypes.c_uint64]) -> None:
        self._words = words

    def write(
        self,
        *,
        phase: int | None = None,
        progress: int | None = None,
        step: int | None = None,
        stops: int | None = None,
    ) -> None:
        """Store the given fields. Safe in any thread or signal handler, and makes no system call."""
        if stops is not None:
            self._words[_STOPS] = stops
        if progress is not None:
            self._words[_PROGRESS] = progress
        if step is not None:
            self._words[_STEP] = step
        if phase is not None:
            self._words[_PHASE] = phase

    def read(self) -> Status:
        """Return the last values written, which are initially zero."""
        words = self._words
        return Status(words[_PHASE], words[_PROGRESS], words[_STEP], words[_STOPS])

    def write_vitals(self, compute_us: int, nonfinite_steps: int) -> None:
        """Store the median compute time and the count of steps with non-finite gradients."""
        self._words[_COMPUTE_US], self._words[_NONFINITE_STEPS] = compute_us, nonfinite_steps

    def write_saved(
        self, snapshot_age_s: float | None, checkpoint_age_s: float | None, step: int | None, is_failing: bool
    ) -> None:
        """Store the times of the newest snapshot and checkpoint, and whether saving is failing.

        The ages are converted to wall-clock times. ``step`` is the checkpoint's step.
        """
        words, now = self._words, time.time()
        for index, age_s in (_SNAPSHOT_MS, snapshot_age_s), (_CHECKPOINT_MS, checkpoint_age_s):
            words[index] = 0 if age_s is None else int(1000 * (now - age_s))
        words[_CHECKPOINT_STEP], words[_SAVING] = step or 0, _FAILS_TO_SAVE if is_failing else _SAVES

    def read_vitals(self) -> tuple[int, int, Saved | None]:
        words, saved = self._words, None
        if words[_SAVING] != _UNSAVED:
            times, now = (words[_SNAPSHOT_MS], words[_CHECKPOINT_MS]), time.time()
            snapshot_s, checkpoint_s = (max(0.0, now - ms / 1000) if ms else None for ms in times)
            saved = (
                snapshot_s,
                checkpoint_s,
                words[_CHECKPOINT_STEP] or None,
                words[_SAVING] == _FAILS_TO_SAVE,
            )
        return words[_COMPUTE_US], words[_NONFINITE_STEPS], saved


class WatchedProcess:
    """The trainer's side: a shared page with the mutex and the status, and a pidfd of this process.

    Create it on the main thread before spawning the listener. The creating thread holds the mutex. If that
    thread exits before the process does, a crash is detected more slowly, through the pidfd.

    A descriptor is None if the system does not support it. Without ``memfd``, only the pidfd is used and the
    status is not shared. Without ``pidfd``, the listener relies on the EOF of its socket to the trainer.

    A forked child must not write the status, which still belongs to its parent.
    """

    def __init__(self) -> None:
        self.memfd: int | None = None
        self.pidfd: int | None = None
        own(self)
        try:
            self.pidfd = pidfd_open(os.getpid())
            self.memfd, address = _create_page()
        except OSError as error:  # Linux before 5.3, a sandbox, or a resource limit
            _log.warning(
                "The listener process cannot monitor this process (%s). progress_timeout has no effect, "
                "and stop_signals take effect only at a quorum request. Allow the pidfd_open and "
                "memfd_create system calls",
                error.strerror,
            )
            self.status = SharedStatus(_Words())
            return
        words = _Words.from_address(address + MUTEX_BYTES)
        self.status = SharedStatus(words)
        words[_OWNER] = _hold_mutex(address)

    @property
    def fds(self) -> tuple[int, ...]:
        """The descriptors that the listener needs."""
        return tuple(fd for fd in (self.memfd, self.pidfd) if fd is not None)

    def close(self) -> None:
        """Close the descriptors. The page stays mapped and writable, and the mutex stays held."""
        for fd in self.fds:
            os.close(fd)
        self.memfd = self.pidfd = None


def _create_page() -> tuple[int, int]:
    """Create a zeroed shared page. Return its descriptor and the address of its permanent mapping."""
    memfd = memfd_create("procguard-status")
    try:
        os.ftruncate(memfd, PAGE_BYTES)
        return memfd, map_shared(memfd, PAGE_BYTES)
    except OSError:  # out of memory or of mappings
        os.close(memfd)
        raise


def _hold_mutex(address: int) -> int:
    """Create and lock the mutex. Return ``_OWNED_BY_LEADER``, ``_OWNED_BY_THREAD`` or ``_NO_OWNER``."""
    try:
        mutex = RobustMutex.create(address)
    except OSError:  # libc or the kernel lacks robust mutexes
        return _NO_OWNER
    mutex.hold()
    return _OWNED_BY_LEADER if threading.get_native_id() == os.getpid() else _OWNED_BY_THREAD


class ProcessWatcher:
    """The listener's side: detects that the trainer has exited, and how.

    Poll ``fds()`` for reading, and call ``look()`` when one is readable and at each heartbeat. It is not
    thread-safe, and it has no ``close`` because it lives as long as its process.
    """

    def __init__(self, memfd: int | None, pidfd: int) -> None:
        self._pidfd = pidfd
        self._death: Death | None = None
        self._exit_status_hidden = False
        self._entry = _open_entry(pidfd)
        self._owner = _NO_OWNER
        self._released = False
        self._wake_fd: int | None = None
        self.status: SharedStatus | None = None
        if memfd is not None:
            self._map_page(memfd)

    def fds(self) -> tuple[int, ...]:
        """Return the descriptors to poll: the mutex's eventfd, and the pidfd as a fallback."""
        return (self._pidfd,) if self._wake_fd is None else (self._wake_fd, self._pidfd)

    def look(self) -> ProcessState:
        """Check the trainer, which takes about 16 us. Once set, the reported ``death`` never changes."""
        if self._wake_fd is not None:
            with contextlib.suppress(BlockingIOError):  # no wakeup is pending
                os.eventfd_read(self._wake_fd)
        released = self._released  # read before /proc, so that the /proc data is newer
        state = self._examine(released)
        if self._death is None:
            self._death = state.death
        return ProcessState(state.letter, state.core_dumping, self._death)

    def _examine(self, released: bool) -> ProcessState:
        if self._entry is None:
            return self._poll_pidfd()
        try:
            stat = self._entry.stat()
            self._exit_status_hidden |= stat.exit_status is None
            if stat.exiting:
                return ProcessState(stat.letter, death=Death.of_exit_status(self._exit_status_of(stat)))
            if self._entry.core_dumping():
                # Read the exit status again, because the first read may have preceded the fatal signal.
                status = self._exit_status_of(self._entry.stat())
                return ProcessState(stat.letter, True, _death_of_dump(status, self._entry.may_leave_core()))
        except ProcessLookupError:
            return self._reaped_state()
        if released and self._owner == _OWNED_BY_LEADER:
            return ProcessState(stat.letter, death=Death(exec=True))
        if released:
            self._forget_mutex()
        return ProcessState(stat.letter)

    def _exit_status_of(self, stat: ProcStat) -> int | None:
        return None if self._exit_status_hidden else stat.exit_status

    def _poll_pidfd(self) -> ProcessState:
        poller = select.poll()
        poller.register(self._pidfd, select.POLLIN)
        return self._reaped_state() if poller.poll(0) else ProcessState(_LETTER_UNKNOWN)

    def _reaped_state(self) -> ProcessState:
        return ProcessState(_LETTER_GONE, death=Death.of_exit_status(reaped_exit_status(self._pidfd)))

    def _forget_mutex(self) -> None:
        self._released = False
        _log.warning(
            "The thread that created the Manager has exited, so crash detection falls back to the slower "
            "pidfd; create the Manager in the main thread"
        )

    def _map_page(self, memfd: int) -> None:
        try:
            address = map_shared(memfd, PAGE_BYTES)
        except OSError as error:
            _log.warning(
                "Cannot share memory with the trainer (%s); using only the pidfd to detect crashes", error
            )
            return
        words = _Words.from_address(address + MUTEX_BYTES)
        self.status = SharedStatus(words)
        self._owner = words[_OWNER]
        if self._owner == _NO_OWNER or self._entry is None:
            return
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        waiting = (RobustMutex(address), self._wake_fd, self._entry)
        threading.Thread(
            target=self._wait_for_owner, args=waiting, name="procguard-watch", daemon=True
        ).start()

    def _wait_for_owner(self, mutex: RobustMutex, wake_fd: int, entry: ProcEntry) -> None:
        """Block until the mutex is released, then wake the loop. Runs on the watcher thread."""
        try:
            mutex.wait_for_owner()
        except OSError as error:
            _log.warning(
                "Cannot wait on the trainer's mutex (%s); using only the pidfd to detect crashes", error
            )
            return
        if self._owner == _OWNED_BY_THREAD:
            _await_leader(entry)
        self._released = True
        os.eventfd_write(wake_fd, 1)
        # Let the event loop react before this thread exits. Exiting holds the GIL and the CPU for 0.1 ms.
        time.sleep(HANDOVER_PAUSE_S)


def _open_entry(pidfd: int) -> ProcEntry | None:
    try:
        return ProcEntry(pidfd)
    except ProcessLookupError:  # already reaped, which the pidfd reports
        return None
    except OSError as error:
        _log.warning(
            "Cannot read the trainer's /proc entry (%s); using only the pidfd to detect crashes", error
        )
        return None


def _await_leader(entry: ProcEntry) -> None:
    """Wait briefly for the main thread to exit, because a killed process's threads exit in any order."""
    try:
        for _ in range(LEADER_POLLS_MAX):
            if entry.stat().exiting:
                return
            time.sleep(LEADER_POLL_INTERVAL_S)
    except ProcessLookupError:  # already reaped
        return


def _death_of_dump(status: int | None, core: bool) -> Death:
    """Describe an exit during a core dump.

    At that time, the wait status lacks the core bit. On old kernels, it also lacks the signal.
    """
    return Death(signal=(status or 0) & 0x7F or None, core=core)
