"""Finds the orphans of a worker, wherever they hid, and reaps those that became our children.

A process can leave its group, its session and its parent, but not its ancestry: this process is made a
*subreaper*, so whatever loses its parent below us becomes our child. Of what is found there (or in all of
/proc, where a worker is adopted and thus no descendant of ours), a worker's own is

- what carries a start token of this worker in its environment,
- what is in the session of its main process,
- and what descends from either.

A trainer's listener process is left alone, though it carries the token: it is about to tell the lighthouse of
the death, and ends by itself. So is ``torch_shm_manager``, which removes shared memory.
What shows none of the three (its own session, its environment overwritten, its
ancestors gone) is left alone too: it may as well be the program's own child.

The program has children of its own, whose exit status belongs to it: nothing here waits for "any child".
A zombie is reaped when it was seen alive as a worker's, or when its session proves that it was not born our
child: that is either in our own session or the leader of its own. So an orphan that leads its own session and
is gone between two looks stays a zombie until we end, as does one of the program's other children's.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import time
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from procguard.process.cleaners import is_torch_manager
from procguard.process.records import KEY_LENGTH
from procguard.system.proc import ProcStat, all_pids, children_of, find_stat, read_entry
from procguard.wire.guard_messages import LISTENER, START_VARIABLE

_log = logging.getLogger(__name__)

EXEC_ATTEMPTS_MAX = 6
LISTINGS_MAX = 10
"""In one search. A worker that forks without end is caught by the next one, as it is found in any case."""
EXEC_PAUSE_S = 0.0005
"""One that shows no environment at all may be in exec: it is looked at again, for three milliseconds."""
WITHOUT_ENVIRONMENT_MAX = 10_000
LISTENERS_PAUSE_S = 0.01

_KTHREADD = 2
"""The process whose children are the kernel's threads."""
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_VARIABLE = START_VARIABLE.encode() + b"="


@dataclass(frozen=True, slots=True)
class OrphanSearch:
    """What is known of a worker whose orphans are looked for.

    ``key`` is what its tokens begin with, those of all of its starts: none of an older one is to live either.
    ``pid`` and ``start_ticks`` are its main process's. ``adopted``: that was no child of ours, so neither are
    its orphans.
    """

    key: str
    pid: int
    start_ticks: int
    adopted: bool = False


@dataclass(frozen=True, slots=True)
class ProcessId:
    """A living process; it is this one as long as its start time is the same."""

    pid: int
    start_ticks: int


# --- start tokens ---


def tokens_of(pid: int) -> tuple[str, ...] | None:
    """The start tokens in the environment a process was started with; none when it has none, or hides it.

    None where there is no environment at all: it was started without one, or is this moment in exec, which
    shows the new one a little after the descriptors of the old program are closed.
    """
    content = read_entry(f"{pid}/environ")
    if not content:
        return () if content is None else None
    for variable in content.split(b"\0") if _VARIABLE in content else ():
        if variable.startswith(_VARIABLE):
            return tuple(variable[len(_VARIABLE) :].decode("ascii", "replace").split(":"))
    return ()


def is_listener(tokens: tuple[str, ...] | None) -> bool:
    """Whether they are those of a trainer's listener process, which is not to be ended."""
    return tokens is not None and tokens[-1:] == (LISTENER,)


TokenCarriers = dict[str, list[tuple[str, ProcessId]]]
"""By key, oldest first, what lives and carries a token that begins with it: the token and the process."""


def find_by_token(keys: Collection[str]) -> TokenCarriers:
    """Whatever lives on this machine and carries a token that begins with one of these keys."""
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
    """Let the listeners of our trainers tell the lighthouse: where we are a container's first process, our
    end is theirs. ``keys``: what the workers' tokens begin with."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        carried = [tokens_of(pid) or () for pid in children_of(os.getpid()) or ()]
        if not any(is_listener(tokens) and tokens[-2].startswith(tuple(keys)) for tokens in carried):
            return
        time.sleep(LISTENERS_PAUSE_S)


# --- orphans ---


class OrphanFinder:
    """One for all workers of a process. For one thread."""

    def __init__(self) -> None:
        self._was_subreaper = _is_subreaper()
        self.subreaper = self._was_subreaper or _set_subreaper(True)
        if not self.subreaper:
            _log.warning("Child subreapers are unavailable; scanning /proc for orphaned processes instead")
        self._orphans: dict[int, int] = {}
        """Start time by pid, of children of ours that were seen alive as a worker's."""
        self._without_environment: set[ProcessId] = set()

    def close(self) -> None:
        """Be a subreaper no longer, unless we were one before."""
        if self.subreaper and not self._was_subreaper:
            _set_subreaper(False)

    def find(
        self, searches: Collection[OrphanSearch], excluded: Collection[int]
    ) -> dict[str, list[ProcessId]]:
        """The living processes of these workers, by key.

        Args:
            excluded: pids not to be looked at, nor below: main processes, and whatever else we have started.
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
        """Take note of the orphans that became our children, and reap those of them that have ended."""
        if not self.subreaper:
            return
        children = set(children_of(os.getpid()) or ())
        for pid in self._orphans.keys() - children:
            del self._orphans[pid]
        for pid in children.difference(excluded):
            if stat := find_stat(pid):
                self._note_or_reap(pid, stat)

    def _note_or_reap(self, pid: int, stat: ProcStat) -> None:
        """``stat`` is of a child of ours that no start of ours has made."""
        known = self._orphans.get(pid) == stat.start_ticks
        if stat.ended:
            if known or stat.session not in (pid, os.getsid(0)):
                self._orphans.pop(pid, None)
                with contextlib.suppress(ChildProcessError):  # another thread was faster
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG)
        elif not known and stat.session != os.getsid(0) and tokens_of(pid):
            self._orphans[pid] = stat.start_ticks

    def _descendants(self, excluded: set[int]) -> Iterable[tuple[int, ProcStat]] | None:
        """Ours, parents first; None where the kernel does not list children."""
        if not self.subreaper or children_of(os.getpid()) is None:
            return None
        return self._walk(excluded)

    def _walk(self, seen: set[int]) -> Iterator[tuple[int, ProcStat]]:
        """All below us but ``seen``.

        One whose parent ends meanwhile becomes our child behind our back. So our own children are listed
        until there is no new one.
        """
        me = os.getpid()
        for _ in range(LISTINGS_MAX):
            pids = [pid for pid in children_of(me) or () if pid not in seen]
            if not pids:
                break
            seen.update(pids)
            for pid in pids:  # which grows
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
    """Tells to which worker each process belongs; to be asked of parents first."""

    def __init__(
        self, searches: Collection[OrphanSearch], without_environment: Collection[ProcessId]
    ) -> None:
        self.in_exec: set[ProcessId] = set()
        """They show no environment, and are not known to have none."""
        self._without_environment = without_environment
        self._keys = {search.key for search in searches}
        # A session's number is not given again while anything of the session lives. So if another process
        # has it, nothing of the session is left.
        self._sessions = {
            search.pid: search.key
            for search in searches
            if (stat := find_stat(search.pid)) is None or stat.start_ticks == search.start_ticks
        }
        self._known: dict[int, str] = {}

    def key_of(self, pid: int, stat: ProcStat) -> str:
        """The key of the worker to which the process belongs; empty: to none."""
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
        this = ProcessId(pid, stat.start_ticks)
        if tokens is None and not key and not stat.ended and this not in self._without_environment:
            self.in_exec.add(this)
        return key


def _all_processes(excluded: set[int]) -> Iterable[tuple[int, ProcStat]]:
    """Of this machine, but for us and the kernel's threads; parents first."""
    seen = {*excluded, os.getpid()}
    known = []
    for _ in range(LISTINGS_MAX):  # some are forked meanwhile, by others that end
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
    with contextlib.suppress(OSError, AttributeError):  # not Linux, or a libc without it
        return bool(ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(on), 0, 0, 0) == 0)
    return False
