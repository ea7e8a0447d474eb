"""Lets a *listener* (a trainer's monitor process) detect the trainer's exit with low latency.

The usual signs of an exit (a pidfd, a pipe's EOF, a TCP FIN) appear only after the kernel has freed the
process's memory, which takes 150 ms for 2 GiB. An EOF or FIN is further delayed by any forked data loader
worker that holds the descriptor.

To avoid these delays, one thread of the trainer (``WatchedProcess``) holds a robust mutex in a memory page
that is shared with the listener (``ProcessWatcher``). The kernel releases the mutex within 0.2 ms of the
start of the exit, and the listener confirms the exit in /proc. Special cases:

- During a core dump, the mutex stays locked. The listener detects the dump because it also polls /proc at
  every heartbeat.
- The mutex can be released while the trainer is still alive. If the main thread held the mutex, the trainer
  has called ``exec``. If a background thread held the mutex, that thread has exited, and the listener falls
  back to the pidfd and polling.

The shared page also holds the trainer's status, so the listener can read the trainer's progress even
while the trainer holds the GIL.

This module runs in both processes.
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

from procguard.client.membership.robust_mutex import MUTEX_BYTES, RobustMutex, map_shared
from procguard.client.membership.session import TrainerStatus
from procguard.system.after_fork import close_in_children
from procguard.system.kernel_calls import eventfd, eventfd_read, eventfd_write, memfd_create, pidfd_open
from procguard.system.proc import ProcEntry, ProcStat, reaped_exit_status
from procguard.wire.messages import Cause, CauseKind, Phase, StopScope

_log = logging.getLogger(__name__)

PAGE_BYTES = mmap.PAGESIZE
MAIN_THREAD_POLLS_MAX = 20
MAIN_THREAD_POLL_INTERVAL_S = 0.001
THREAD_EXIT_DELAY_S = 0.01

# Page layout: the mutex, then 64-bit words that start on a separate cache line.
_OWNER, _PHASE, _PROGRESS, _STEP, _STOP_SCOPE, _COMPUTE_US, _NONFINITE_STEPS = range(7)
_SAVE_STATUS, _SNAPSHOT_MS, _CHECKPOINT_MS, _CHECKPOINT_STEP, _MIRROR_MS = range(7, 12)
_GROUP_DECISIONS = 12
_GROUP_DECISION_WORDS = 2
_Words = ctypes.c_uint64 * (_GROUP_DECISIONS + _GROUP_DECISION_WORDS)

_SAVE_UNKNOWN, _SAVE_OK, _SAVE_FAILING = range(3)

_NO_OWNER, _OWNED_BY_MAIN_THREAD, _OWNED_BY_OTHER_THREAD = range(3)

_PHASES = {int(phase): phase for phase in Phase}


class SharedStatus:
    """Lock-free access to the trainer's status in the shared page.

    A writer that is killed or suspended can never block the reader. Each field is an aligned 64-bit word, so
    it cannot be torn, but a read may mix fields from two updates. That is harmless: the next heartbeat
    corrects it, and no timeout depends on a single heartbeat.

    ``phase`` is written last, so on x86 a reader that sees a new phase also sees the matching step.
    """

    def __init__(self, words: ctypes.Array[ctypes.c_uint64]) -> None:
        self._words = words

    @property
    def group_decisions(self) -> ctypes.Array[ctypes.c_uint64]:
        """The words in which each listener leaves the group server's ``DecisionLog`` for the next one."""
        offset = _GROUP_DECISIONS * ctypes.sizeof(ctypes.c_uint64)
        return (ctypes.c_uint64 * _GROUP_DECISION_WORDS).from_buffer(self._words, offset)

    def write(
        self,
        *,
        phase: int | None = None,
        progress: int | None = None,
        step: int | None = None,
        stop_scope: int | None = None,
    ) -> None:
        """Store the given fields. Safe in any thread or signal handler, and makes no system call."""
        if stop_scope is not None:
            self._words[_STOP_SCOPE] = stop_scope
        if progress is not None:
            self._words[_PROGRESS] = progress
        if step is not None:
            self._words[_STEP] = step
        if phase is not None:
            self._words[_PHASE] = phase

    def write_vitals(self, compute_us: int, nonfinite_steps: int) -> None:
        """Store the median compute time and the count of steps with non-finite gradients."""
        self._words[_COMPUTE_US] = compute_us
        self._words[_NONFINITE_STEPS] = nonfinite_steps

    def write_checkpoint_info(
        self,
        snapshot_age_s: float | None,
        checkpoint_age_s: float | None,
        step: int | None,
        is_failing: bool,
        mirror_age_s: float | None = None,
    ) -> None:
        """Record when the newest snapshot, checkpoint and mirror were saved.

        ``step`` is the checkpoint's step, and ``is_failing`` means that the last save failed or is stalled.
        """
        words = self._words
        now = time.time()
        ages = {_SNAPSHOT_MS: snapshot_age_s, _CHECKPOINT_MS: checkpoint_age_s, _MIRROR_MS: mirror_age_s}
        for index, age_s in ages.items():
            words[index] = 0 if age_s is None else int(1000 * (now - age_s))
        words[_CHECKPOINT_STEP] = step or 0
        words[_SAVE_STATUS] = _SAVE_FAILING if is_failing else _SAVE_OK

    def read(self) -> TrainerStatus:
        words = self._words
        saved = None
        phase = _PHASES.get(words[_PHASE], Phase.STARTING)
        if words[_SAVE_STATUS] != _SAVE_UNKNOWN:
            times = (words[_SNAPSHOT_MS], words[_CHECKPOINT_MS], words[_MIRROR_MS])
            now = time.time()
            snapshot_s, checkpoint_s, mirror_s = (max(0.0, now - ms / 1000) if ms else None for ms in times)
            saved = (
                snapshot_s,
                checkpoint_s,
                words[_CHECKPOINT_STEP] or None,
                words[_SAVE_STATUS] == _SAVE_FAILING,
                mirror_s,
            )
        return TrainerStatus(
            phase=phase,
            saved=saved,
            compute_us=words[_COMPUTE_US],
            nonfinite_steps=words[_NONFINITE_STEPS],
            progress=words[_PROGRESS],
            step=words[_STEP],
            stop_scope=StopScope(words[_STOP_SCOPE]),
        )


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
        close_in_children(self)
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
        return tuple(fd for fd in (self.memfd, self.pidfd) if fd is not None)

    def close(self) -> None:
        """Close the descriptors. The page stays mapped and writable, and the mutex stays held."""
        for fd in self.fds:
            os.close(fd)
        self.memfd = None
        self.pidfd = None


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
    """Create and lock the mutex. Return a constant for its owner: the main thread, another one, or none."""
    try:
        mutex = RobustMutex.create(address)
    except OSError:  # libc or the kernel lacks robust mutexes
        return _NO_OWNER
    mutex.hold()
    return _OWNED_BY_MAIN_THREAD if threading.get_native_id() == os.getpid() else _OWNED_BY_OTHER_THREAD


class ProcessWatcher:
    """The listener's side: detects that the trainer has exited, and how.

    Call ``poll()`` at each heartbeat, and whenever one of ``fds()`` is readable. Not thread-safe. There is no
    ``close``, because the watcher lives as long as the listener process.
    """

    def __init__(self, memfd: int | None, pidfd: int) -> None:
        self._pidfd = pidfd
        self._cause: Cause | None = None
        self._exit_status_hidden = False
        self._entry = _open_entry(pidfd)
        self._owner = _NO_OWNER
        self._released = False
        self._wake_fd: int | None = None
        self.status: SharedStatus | None = None
        if memfd is not None:
            self._map_page(memfd)

    def fds(self) -> tuple[int, ...]:
        """Return the descriptors to wait on: an eventfd that signals the mutex's release, and the pidfd."""
        return (self._pidfd,) if self._wake_fd is None else (self._wake_fd, self._pidfd)

    def poll(self) -> tuple[TrainerStatus, Cause | None]:
        """Return the trainer's status and, if it has exited, the cause, which then never changes."""
        if self._wake_fd is not None:
            with contextlib.suppress(BlockingIOError):  # no wakeup is pending
                eventfd_read(self._wake_fd)
        # Check for the mutex's release before reading /proc. In the reverse order, a trainer that exits
        # between the two reads would appear to be alive with a released mutex, as if it had called ``exec``.
        is_suspended, cause = self._examine(self._released)
        self._cause = self._cause or cause
        trainer = TrainerStatus() if self.status is None else self.status.read()
        return trainer._replace(is_suspended=is_suspended and self._cause is None), self._cause

    def _examine(self, released: bool) -> tuple[bool, Cause | None]:
        """Return whether the trainer is suspended, and the cause of its exit, if any."""
        if self._entry is None:
            return False, self._poll_pidfd()
        try:
            stat = self._entry.stat()
            # /proc may hide the status from this process. Once it has, no later value is trusted.
            self._exit_status_hidden |= stat.exit_status is None
            if stat.exiting:
                return False, exit_cause(self._exit_status_of(stat))
            if self._entry.core_dumping():
                # Read the exit status again, because the first read may have preceded the fatal signal. It
                # does not have the core dump flag yet. On old kernels, the signal number is missing too.
                signal = exit_cause(self._exit_status_of(self._entry.stat())).signal
                return False, Cause(CauseKind.PROCESS_EXIT, None, signal, self._entry.core_dumps_enabled())
        except ProcessLookupError:
            return False, exit_cause(reaped_exit_status(self._pidfd))
        if released and self._owner == _OWNED_BY_MAIN_THREAD:
            return False, Cause(CauseKind.PROCESS_REPLACED)
        if released:
            self._forget_mutex()
        return stat.state_code == "T", None

    def _exit_status_of(self, stat: ProcStat) -> int | None:
        return None if self._exit_status_hidden else stat.exit_status

    def _poll_pidfd(self) -> Cause | None:
        poller = select.poll()
        poller.register(self._pidfd, select.POLLIN)
        return exit_cause(reaped_exit_status(self._pidfd)) if poller.poll(0) else None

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
        self._wake_fd = eventfd()
        waiting = (RobustMutex(address), self._wake_fd, self._entry)
        threading.Thread(target=self._watch_mutex, args=waiting, name="procguard-watch", daemon=True).start()

    def _watch_mutex(self, mutex: RobustMutex, wake_fd: int, entry: ProcEntry) -> None:
        try:
            mutex.wait_for_owner_exit()
        except OSError as error:
            _log.warning(
                "Cannot wait on the trainer's mutex (%s); using only the pidfd to detect crashes", error
            )
            return
        if self._owner == _OWNED_BY_OTHER_THREAD:
            _await_main_thread_exit(entry)
        self._released = True
        eventfd_write(wake_fd, 1)
        # A Python thread holds the GIL for 0.1 ms when it exits. Delay the exit of this watcher thread until
        # the listener's event loop has had time to report the trainer's crash.
        time.sleep(THREAD_EXIT_DELAY_S)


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


def _await_main_thread_exit(entry: ProcEntry) -> None:
    """Wait briefly for the trainer's main thread to start exiting.

    The threads of a killed process exit in any order, so another thread may release the mutex first.
    """
    try:
        for _ in range(MAIN_THREAD_POLLS_MAX):
            if entry.stat().exiting:
                return
            time.sleep(MAIN_THREAD_POLL_INTERVAL_S)
    except ProcessLookupError:  # already reaped
        return


def exit_cause(status: int | None) -> Cause:
    """Decode a wait status. If it is unavailable, the cause has neither an exit code nor a signal."""
    if status is None:
        return Cause(CauseKind.PROCESS_EXIT)
    if status & 0x7F:
        return Cause(CauseKind.PROCESS_EXIT, signal=status & 0x7F, core_dumped=bool(status & 0x80))
    return Cause(CauseKind.PROCESS_EXIT, exit_code=status >> 8 & 0xFF)
