"""Finds a worker's orphaned processes, and reaps those that were reparented to this process.

This process becomes a child *subreaper*, so any descendant that loses its parent becomes its child, even
after changing its group or session. The search covers these descendants, or all of /proc for a worker that an
earlier supervisor process started. A process belongs to a worker if it:

- has one of the worker's start tokens (a unique ID per start) in its environment,
- is in the session of the worker's main process, or
- descends from such a process.

A trainer's listener (its monitor process) is spared despite its token, because it must report the trainer's
exit to the lighthouse and then exits on its own. ``torch_shm_manager`` is spared because it removes shared
memory. A process that matches none of the rules is also spared, because it may belong to the host program.

The host program needs its own children's exit statuses, so nothing here waits for "any child". A zombie is
reaped in only two cases. Either an earlier scan identified it as a worker's process, or its session is
neither this process's session nor one that the zombie leads. The second case proves that the zombie was
reparented, because a direct child is always in one of those two sessions.

An orphan that leads its own session and exits before any scan finds it matches neither case. It remains a
zombie until this process exits.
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
from procguard.wire.guard_messages import LISTENER, START_VARIABLE

_log = logging.getLogger(__name__)

EXEC_ATTEMPTS_MAX = 6
"""How many times a search runs while some process has an empty environment, and so may be in exec."""
LISTINGS_MAX = 10
"""How many times one search may list processes. If a worker keeps forking, the next search finds the rest."""
EXEC_PAUSE_S = 0.0005
"""The pause between reads of an empty environment. A process's environment is briefly empty during exec."""
WITHOUT_ENVIRONMENT_MAX = 10_000
"""The size above which the cache of processes whose environment stayed empty is cleared."""
LISTENERS_PAUSE_S = 0.01

_KTHREADD = 2
"""The PID of the parent of all kernel threads."""
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_VARIABLE = START_VARIABLE.encode() + b"="


@dataclass(frozen=True, slots=True)
class OrphanSearch:
    """Identifies a worker's processes.

    Attributes:
        key: The prefix that all of the worker's start tokens share, so that leftovers of earlier starts are
            found too.
        pid, start_ticks: The PID and start time of the main process.
        adopted: A previous guard started the worker, so its orphans are not reparented to this process.
    """

    key: str
    pid: int
    start_ticks: int
    adopted: bool = False


@dataclass(frozen=True, slots=True)
class ProcessId:
    """Identifies a process by its PID and start time, which guards against PID reuse."""

    pid: int
    start_ticks: int


# --- start tokens ---


def tokens_of(pid: int) -> tuple[str, ...] | None:
    """Return the start tokens in a process's initial environment, or () if absent or unreadable.

    Returns None if the environment is empty. The process then either has no environment or is in the middle
    of exec. During exec, the new environment appears shortly after the old program's descriptors are closed.
    """
    content = read_entry(f"{pid}/environ")
    if not content:
        return () if content is None else None
    for variable in content.split(b"\0") if _VARIABLE in content else ():
        if variable.startswith(_VARIABLE):
            return tuple(variable[len(_VARIABLE) :].decode("ascii", "replace").split(":"))
    return ()


def is_listener(tokens: tuple[str, ...] | None) -> bool:
    """Whether the tokens identify a trainer's listener process, which must not be killed."""
    return tokens is not None and tokens[-1:] == (LISTENER,)


TokenCarriers = dict[str, list[tuple[str, ProcessId]]]
"""The live processes with their tokens, by token prefix, oldest first."""


def find_by_token(keys: Collection[str]) -> TokenCarriers:
    """Find all live processes on this machine that have a start token with one of the prefixes ``keys``."""
    for _ in range(EXEC_ATTEMPTS_MAX):
        carriers: TokenCarriers = {}
        in_exec = False
        for pid, stat in _all_processes(set()):
            tokens = () if stat.ended else tokens_of(pid)
            in_exec |= tokens is None
            for token in () if is_listener(tokens) else tokens or ():
                if (key := token[:KEY_LENGTH]) in keys:
                    carriers.setdefault(key, []).append((token, ProcessId(pid, stat.start_ticks)))
        if not in_exec:
            break
        time.sleep(EXEC_PAUSE_S)
    return carriers


def wait_for_listeners(keys: Collection[str], timeout_s: float) -> None:
    """Wait for the listeners of the workers in ``keys`` to notify the lighthouse and exit.

    If this process is a container's PID 1, exiting earlier would kill the listeners.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        carried = [tokens_of(pid) or () for pid in children_of(os.getpid()) or ()]
        if not any(is_listener(tokens) and tokens[-2].startswith(tuple(keys)) for tokens in carried):
            return
        time.sleep(LISTENERS_PAUSE_S)


# --- orphans ---


class OrphanFinder:
    """Finds and reaps the orphans of all workers. Use one per process, from a single thread."""

    def __init__(self) -> None:
        self._was_subreaper = _is_subreaper()
        self.subreaper = self._was_subreaper or _set_subreaper(True)
        if not self.subreaper:
            _log.warning("Child subreapers are unavailable; scanning /proc for orphaned processes instead")
        self._orphans: dict[int, int] = {}
        """Start times by PID, for reparented children that were seen alive with a worker's token."""
        self._without_environment: set[ProcessId] = set()

    def close(self) -> None:
        """Stop being a subreaper, unless this process already was one."""
        if self.subreaper and not self._was_subreaper:
            _set_subreaper(False)

    def find(
        self, searches: Collection[OrphanSearch], excluded: Collection[int]
    ) -> dict[str, list[ProcessId]]:
        """Return the live processes of these workers, by key.

        Args:
            excluded: PIDs to skip along with their descendants: main processes and other direct children.
        """
        for _ in range(EXEC_ATTEMPTS_MAX):
            owners = _Owners(searches, self._without_environment)
            found = self._find(owners, searches, excluded)
            if not owners.in_exec:
                return found
            time.sleep(EXEC_PAUSE_S)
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
                self._note_or_reap(pid, stat)

    def _note_or_reap(self, pid: int, stat: ProcStat) -> None:
        """Record or reap a child that ProcGuard did not start directly."""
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
        """Yield all descendants except those in ``seen``.

        A process can be reparented during the walk, so direct children are listed until no new one appears.
        """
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
                    self._note_or_reap(pid, stat)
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
        """Processes with an empty environment that may be in exec."""
        self._without_environment = without_environment
        self._keys = {search.key for search in searches}
        # The session ID equals the main process's PID, which the kernel does not reuse while the session has
        # members. If the PID now belongs to another process, the worker's session no longer exists.
        self._sessions = {
            search.pid: search.key
            for search in searches
            if (stat := find_stat(search.pid)) is None or stat.start_ticks == search.start_ticks
        }
        self._known: dict[int, str] = {}

    def key_of(self, pid: int, stat: ProcStat) -> str:
        """Return the key of the worker that owns the process, or an empty string."""
        if key := self._find_key(pid, stat):
            self._known[pid] = key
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
        key = self._known.get(stat.parent, "")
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
    return sorted(known, key=lambda each: each[1].start_ticks)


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


# --- processes that remove shared memory after the last other process of a worker has exited ---
# Killing them would leak the segments, and a segment with a fixed name would then block every restart.


def is_resource_tracker(pid: int) -> bool:
    """Whether this is the resource tracker of ``multiprocessing`` or loky, which exits after cleanup."""
    return TRACKER.search(read_entry(f"{pid}/cmdline") or b"") is not None


def is_torch_manager(pid: int) -> bool:
    """Whether this is ``torch_shm_manager``. Restarts need not wait for it: its segment names are random."""
    return TORCH_MANAGER.match(read_entry(f"{pid}/cmdline") or b"") is not None
