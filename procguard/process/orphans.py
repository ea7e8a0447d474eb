"""Finds and reaps *orphans*: processes that a worker's main process has left behind.

The supervisor makes itself a subreaper (``PR_SET_CHILD_SUBREAPER``), so orphans are reparented to it. Each
worker is started with a unique *token* in its environment. The token's prefix, the *key*, identifies the
worker across restarts. A process belongs to a worker if it:

- has a token with the worker's key,
- is in the session of the worker's main process, or
- descends from such a process.

One exception is the worker's monitor process, called its *listener*. The listener must outlive the worker in
order to report the worker's exit to the lighthouse (the coordination server). The other is
``torch_shm_manager``, which frees the worker's shared memory.

The application that embeds the supervisor may have children of its own, whose exit statuses must not be
consumed. The application's children either share the supervisor's session or lead their own session. A zombie
is therefore safe to reap in only two cases:

- An earlier scan saw the process with a token.
- The process belongs to another session, and is not that session's leader.

As a result, an orphan that calls ``setsid`` and exits before any scan stays a zombie.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import time
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from procguard.process.reaper_program import TORCH_MANAGER, TRACKER
from procguard.process.records import KEY_LENGTH
from procguard.system.proc import ProcStat, all_pids, children_of, find_stat, read_entry
from procguard.wire.guard_messages import LISTENER_TAG, PROCESS_TAGS_VARIABLE

_log = logging.getLogger(__name__)

EXEC_ATTEMPTS_MAX = 6
"""The maximum number of attempts per search.

A process's environment reads as empty during ``exec``, which hides its token, so the search is retried.
"""
LISTINGS_MAX = 10
"""Limits rescans for newly forked processes, so that a search ends even if a worker keeps forking."""
EXEC_PAUSE_S = 0.0005
WITHOUT_ENVIRONMENT_MAX = 10_000
"""The maximum size of the cache of processes that are known to have no environment."""
LISTENERS_PAUSE_S = 0.01

_KTHREADD = 2
"""The PID of the parent of all kernel threads."""
_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37
_TOKEN_ENV_PREFIX = PROCESS_TAGS_VARIABLE.encode() + b"="


@dataclass(frozen=True, slots=True)
class OrphanSearch:
    """Identifies a worker whose orphans are to be found.

    Attributes:
        pid, start_ticks: The PID and start time of the main process.
        adopted: Whether a previous supervisor process started the worker. If so, its orphans are not
            reparented to this process, and all of /proc must be scanned.
    """

    key: str
    pid: int
    start_ticks: int
    adopted: bool = False


@dataclass(frozen=True, slots=True)
class ProcessId:
    """A PID plus the process's start time, which protects against PID reuse."""

    pid: int
    start_ticks: int


def tokens_of(pid: int) -> tuple[str, ...] | None:
    """Return the tokens in a process's initial environment, or () if there are none or it is unreadable.

    Return None if the whole environment is empty, which may mean that the process is in ``exec``.
    """
    content = read_entry(f"{pid}/environ")
    if not content:
        return () if content is None else None
    if _TOKEN_ENV_PREFIX not in content:
        return ()
    for variable in content.split(b"\0"):
        if variable.startswith(_TOKEN_ENV_PREFIX):
            return tuple(variable[len(_TOKEN_ENV_PREFIX) :].decode("ascii", "replace").split(":"))
    return ()


def is_listener(tokens: tuple[str, ...] | None) -> bool:
    """Return whether these are a listener's tokens: those of its worker, followed by ``LISTENER_TAG``."""
    return tokens is not None and tokens[-1:] == (LISTENER_TAG,)


TokenCarriers = dict[str, list[tuple[str, ProcessId]]]
"""Maps each worker key to ``(token, process)`` pairs, oldest process first."""


def find_by_token(keys: Collection[str]) -> TokenCarriers:
    """Find all live processes on this machine that have a token with one of the given worker keys."""
    for _ in range(EXEC_ATTEMPTS_MAX):
        carriers: TokenCarriers = {}
        in_exec = False
        for pid, stat in _all_processes(set()):
            tokens = () if stat.ended else tokens_of(pid)
            if tokens is None:
                in_exec = True
                continue
            if is_listener(tokens):
                continue
            for token in tokens:
                if (key := token[:KEY_LENGTH]) in keys:
                    carriers.setdefault(key, []).append((token, ProcessId(pid, stat.start_ticks)))
        if not in_exec:
            break
        time.sleep(EXEC_PAUSE_S)
    return carriers


def wait_for_listeners(keys: Collection[str], timeout_s: float) -> None:
    """Wait for the listeners of the given workers to send their reports and exit.

    The supervisor may be a container's PID 1, in which case its own exit kills any remaining listeners.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        carried = [tokens_of(pid) or () for pid in children_of(os.getpid()) or ()]
        if not any(is_listener(tokens) and tokens[-2].startswith(tuple(keys)) for tokens in carried):
            return
        time.sleep(LISTENERS_PAUSE_S)


class OrphanFinder:
    """Finds and reaps the orphans of all workers. Use one per process, from a single thread."""

    def __init__(self) -> None:
        self._was_subreaper = _is_subreaper()
        self.subreaper = self._was_subreaper or _set_subreaper(True)
        if not self.subreaper:
            _log.warning("Child subreapers are unavailable; scanning /proc for orphaned processes instead")
        self._orphans: dict[int, int] = {}
        """Maps PID to start time for the live orphans that were reparented to this process."""
        self._without_environment: set[ProcessId] = set()

    def close(self) -> None:
        """Stop being a subreaper, unless this process already was one."""
        if self.subreaper and not self._was_subreaper:
            _set_subreaper(False)

    def find(
        self, searches: Collection[OrphanSearch], excluded: Collection[int]
    ) -> dict[str, list[ProcessId]]:
        """Return the live processes of the given workers, by worker key.

        Args:
            excluded: PIDs to skip, such as those of the workers' main processes. Their descendants are
                skipped too, unless all of /proc must be scanned.
        """
        for _ in range(EXEC_ATTEMPTS_MAX):
            owners = _Owners(searches, self._without_environment)
            found = self._find(owners, searches, excluded)
            if not owners.in_exec:
                return found
            time.sleep(EXEC_PAUSE_S)
        # These have stayed empty in every attempt, so later searches do not wait for their ``exec``.
        if len(self._without_environment) > WITHOUT_ENVIRONMENT_MAX:
            self._without_environment.clear()
        self._without_environment |= owners.in_exec
        return found

    def _find(
        self, owners: _Owners, searches: Collection[OrphanSearch], excluded: Collection[int]
    ) -> dict[str, list[ProcessId]]:
        candidates = None if any(search.adopted for search in searches) else self._descendants(set(excluded))
        if candidates is None:
            candidates = _all_processes(set(excluded))
        found: dict[str, list[ProcessId]] = {search.key: [] for search in searches}
        for pid, stat in candidates:
            key = owners.key_of(pid, stat)
            if key and not stat.ended and not is_torch_manager(pid):
                found[key].append(ProcessId(pid, stat.start_ticks))
        return found

    def reap(self, excluded: Collection[int]) -> None:
        """Record the orphans that were reparented to this process, and reap those that have exited."""
        if not self.subreaper:
            return
        children = set(children_of(os.getpid()) or ())
        for pid in self._orphans.keys() - children:
            del self._orphans[pid]
        for pid in children.difference(excluded):
            if stat := find_stat(pid):
                self._track_or_reap(pid, stat)

    def _track_or_reap(self, pid: int, stat: ProcStat) -> None:
        known = self._orphans.get(pid) == stat.start_ticks
        if stat.ended:
            if known or stat.session not in (pid, os.getsid(0)):
                self._orphans.pop(pid, None)
                with contextlib.suppress(ChildProcessError):  # already reaped by another thread
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)
        elif not known and stat.session != os.getsid(0) and tokens_of(pid):
            self._orphans[pid] = stat.start_ticks

    def _descendants(self, excluded: set[int]) -> Iterable[tuple[int, ProcStat]] | None:
        """Return this process's descendants, parents first, or None if they cannot be listed."""
        if not self.subreaper or children_of(os.getpid()) is None:
            return None
        return self._walk(excluded)

    def _walk(self, seen: set[int]) -> Iterator[tuple[int, ProcStat]]:
        """Yield all descendants not in ``seen``, including any that are reparented during the walk."""
        me = os.getpid()
        for _ in range(LISTINGS_MAX):
            pids = [pid for pid in children_of(me) or () if pid not in seen]
            if not pids:
                break
            seen.update(pids)
            for pid in pids:  # the list grows during iteration
                stat = find_stat(pid)
                if stat is None:
                    continue
                if stat.parent == me:
                    self._track_or_reap(pid, stat)
                yield pid, stat
                below = [child for child in children_of(pid) or () if child not in seen]
                seen.update(below)
                pids += below


class _Owners:
    """Maps processes to workers. Parents must be queried before their children."""

    def __init__(
        self, searches: Collection[OrphanSearch], without_environment: Collection[ProcessId]
    ) -> None:
        self.in_exec: set[ProcessId] = set()
        """Processes whose owner is unknown because they may be in the middle of ``exec``."""
        self._without_environment = without_environment
        self._keys = {search.key for search in searches}
        # A worker's session ID is the PID of its main process. If an unrelated process now has that PID,
        # ignore the session, because it no longer belongs to the worker.
        self._sessions = {
            search.pid: search.key
            for search in searches
            if (stat := find_stat(search.pid)) is None or stat.start_ticks == search.start_ticks
        }
        self._key_by_pid: dict[int, str] = {}

    def key_of(self, pid: int, stat: ProcStat) -> str:
        """Return the key of the worker that owns the process, or an empty string."""
        if key := self._find_key(pid, stat):
            self._key_by_pid[pid] = key
        return key

    def _find_key(self, pid: int, stat: ProcStat) -> str:
        if key := self._sessions.get(stat.session):
            return key
        tokens = tokens_of(pid)
        if is_listener(tokens):
            return ""
        for token in tokens or ():
            if token[:KEY_LENGTH] in self._keys:
                return token[:KEY_LENGTH]
        key = self._key_by_pid.get(stat.parent, "")
        process_id = ProcessId(pid, stat.start_ticks)
        if tokens is None and not key and not stat.ended and process_id not in self._without_environment:
            self.in_exec.add(process_id)
        return key


def _all_processes(excluded: set[int]) -> Iterable[tuple[int, ProcStat]]:
    """Return all processes except this one, ``excluded``, and kernel threads, parents first."""
    seen = {*excluded, os.getpid()}
    known = []
    for _ in range(LISTINGS_MAX):  # processes may fork and exit during the scan
        pids = [pid for pid in all_pids() if pid not in seen]
        if not pids:
            break
        seen.update(pids)
        stats = ((pid, find_stat(pid)) for pid in pids)
        known += [(pid, stat) for pid, stat in stats if stat is not None and stat.parent != _KTHREADD]
    return sorted(known, key=lambda pair: pair[1].start_ticks)


def _is_subreaper() -> bool:
    flag = ctypes.c_int(0)
    with contextlib.suppress(OSError, AttributeError):
        if ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(flag), 0, 0, 0) == 0:
            return bool(flag.value)
    return False


def _set_subreaper(on: bool) -> bool:
    with contextlib.suppress(OSError, AttributeError):  # not Linux, or a libc without prctl
        return bool(ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(on), 0, 0, 0) == 0)
    return False


def is_left_behind(pid: int) -> bool:
    """Return whether an orphan is worth a message.

    The helpers of ``multiprocessing`` are not, because they outlive even a script that has made no error.
    """
    if _is_from_fork_server(pid) or is_resource_tracker(pid):
        return False
    # This check is last, because a helper loses its command line as soon as it begins to exit.
    stat = find_stat(pid)
    return stat is not None and not stat.exiting


def _is_from_fork_server(pid: int) -> bool:
    """Return whether the process is the fork server of ``multiprocessing``, or one of its children."""
    return b"from multiprocessing.forkserver import main;" in (read_entry(f"{pid}/cmdline") or b"")


# The helper processes below unlink shared memory after a worker exits. Killing a helper would leak the
# memory, and a leaked segment with a fixed name would make every restart fail.


def is_resource_tracker(pid: int) -> bool:
    """Return whether the process is the resource tracker of ``multiprocessing`` or loky."""
    return TRACKER.search(read_entry(f"{pid}/cmdline") or b"") is not None


def is_torch_manager(pid: int) -> bool:
    """Return whether the process is ``torch_shm_manager``, which is not treated as an orphan.

    A worker restarts only after its orphans have exited. There is no need to wait for this helper, because
    its segments have random names that do not collide with those of the restarted worker.
    """
    return TORCH_MANAGER.match(read_entry(f"{pid}/cmdline") or b"") is not None
