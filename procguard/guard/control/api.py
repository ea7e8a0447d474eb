"""The commands that a running guard (the process supervisor) accepts. The protocol calls them *verbs*.

``GuardApi`` is the interface, and ``dispatch_request`` routes a JSON request to it. Requests may be
handwritten or come from another ProcGuard version, so all arguments are validated first. If a request names
an unknown worker, no worker is affected.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, NamedTuple, Protocol

from procguard.errors import UsageError
from procguard.guard.control.protocol import Request
from procguard.guard.control.snapshot import GuardSnapshot
from procguard.process.log_offsets import LogPart
from procguard.system.signals import signal_number
from procguard.system.text import join_names

NAMES_SHOWN_MAX = 20
EVENTS_COUNT_MAX = 1_000
SEQ_MAX = 1 << 62


class GuardApi(Protocol):
    """The guard's commands. Methods are called concurrently from several threads.

    Every method may raise ``UsageError`` for an invalid request, or another ``ProcGuardError``. Starting a
    running worker succeeds, and so does stopping a stopped one.
    """

    def worker_ids(self) -> Sequence[str]:
        """Return all worker IDs. Cheaper than ``status``, and not exposed on the socket."""
        ...

    def status(self) -> GuardSnapshot:
        """Return a snapshot of the guard and its workers, including their CPU and memory usage."""
        ...

    def log_paths(self, id: str) -> Mapping[str, str]:
        """Return absolute log paths by stream (``stdout``, ``stderr``). Both may be the same file."""
        ...

    def read_log(self, id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        """Return part of a worker's ``stdout`` or ``stderr``, or its tail if ``offset`` is None.

        Not exposed on the socket, because ``procguard logs`` reads the files directly.
        """
        ...

    def tasks(self) -> Mapping[str, Any]:
        """Return the IDs of the tasks that are assigned to each worker, and of those that are still queued.

        The format is ``{"workers": {worker_id: [task_id, ...]}, "queue": [task_id, ...]}``.
        """
        ...

    def events(self, after_seq: int | None, count: int) -> Sequence[Mapping[str, Any]]:
        """Return the events after ``after_seq``, or the latest events if it is None, oldest first.

        Each event has the keys ``seq``, ``at``, ``worker_id`` (which may be null), ``kind`` and ``text``. The
        sequence number ``seq`` increases with each event.
        """
        ...

    def failures(self, count: int) -> Sequence[Mapping[str, Any]]:
        """Summarize the latest failures, newest first, including those from before a guard restart.

        Each summary is ``{"id", "worker_id", "at", "status", "cause", "text", "pid", "exit_kind"}``. ``at``
        is in Unix seconds. ``exit_kind`` is null if the process was still running.
        """
        ...

    def failure(self, failure_id: str) -> Mapping[str, Any]:
        """Return one complete failure report.

        It has the keys listed in ``failures``, plus ``exit``, ``stderr``, ``history`` and ``machine``. The
        report of a hung worker also has ``stacks``.
        """
        ...

    def start(self, ids: Sequence[str]) -> Mapping[str, bool]:
        """Start workers, and return whether each is now running."""
        ...

    def stop(self, ids: Sequence[str], force: bool) -> Mapping[str, bool]:
        """Stop workers, and return whether each has fully exited, including its child processes."""
        ...

    def restart(self, ids: Sequence[str]) -> Mapping[str, bool]:
        """Restart workers, and return whether each is now running as a new process."""
        ...

    def kill(self, ids: Sequence[str], signal: int) -> Mapping[str, bool]:
        """Signal workers, and return whether each had a process to signal."""
        ...

    def reload(self) -> Mapping[str, Any]:
        """Reload the configuration file and apply it to the workers. The result has these keys:

        - ``workers``: the action taken for each worker, such as "restarted".
        - ``troubles``: an error message for each worker whose action failed.
        - ``needs_restart``: the changed settings that require a guard restart.
        """
        ...


READ_ONLY_VERBS = ("status", "log_paths", "tasks", "events", "failures", "failure")
VERBS: Mapping[str, tuple[str, ...]] = {
    "status": (),
    "log_paths": ("id",),
    "tasks": (),
    "events": ("after_seq", "count"),
    "failures": ("count",),
    "failure": ("failure_id",),
    "start": ("ids",),
    "stop": ("ids", "force"),
    "restart": ("ids",),
    "kill": ("ids", "signal"),
    "reload": (),
}
"""The argument names of each command, which are the same in JSON and in ``GuardApi``."""


def dispatch_request(guard: GuardApi, request: Request) -> Any:
    """Execute a request and return its JSON-serializable result.

    Raises:
        UsageError: the command, an argument or a worker is unknown.
        ProcGuardError: the command failed.
    """
    verb, given = request
    if verb not in VERBS:
        raise UsageError(f"unknown command {verb[:40]!r}; this guard supports {', '.join(VERBS)}")
    arguments = {name: _parse_argument(verb, name, given) for name in VERBS[verb]}
    if unknown := sorted(given.keys() - arguments.keys()):
        raise UsageError(f"{verb}: unknown argument {unknown[0][:40]!r}")
    if "id" in arguments:
        _resolve_ids([arguments["id"]], guard)
    if "ids" in arguments:
        arguments["ids"] = _resolve_ids(arguments["ids"], guard)
    result = getattr(guard, verb)(**arguments)
    return asdict(result) if isinstance(result, GuardSnapshot) else result


class _Argument(NamedTuple):
    type_description: str
    is_valid: Callable[[Any], bool]
    default: Any = ...
    """``...`` marks a required argument."""
    convert: Callable[[Any], Any] = lambda value: value


def _is_worker_selection(value: Any) -> bool:
    """Return whether the value is a list of worker IDs, or None, which selects all workers.

    An empty list is rejected, so that it cannot be mistaken for "all".
    """
    if value is None:
        return True
    return isinstance(value, list) and bool(value) and all(isinstance(name, str) for name in value)


def _is_text(value: Any) -> bool:
    return isinstance(value, str)


def _is_count(value: Any) -> bool:
    return type(value) is int and value >= 0


_ARGUMENTS = {
    "id": _Argument("a string", _is_text),
    "ids": _Argument("a list of worker IDs, or null for all", _is_worker_selection),
    "failure_id": _Argument("a string", _is_text),
    "force": _Argument("true or false", lambda value: isinstance(value, bool), False),
    "signal": _Argument("a string", _is_text, "SIGKILL", lambda value: signal_number(value, "signal")),
    "after_seq": _Argument(
        "a non-negative integer",
        lambda value: value is None or _is_count(value),
        None,
        lambda value: value if value is None else min(value, SEQ_MAX),
    ),
    "count": _Argument("a non-negative integer", _is_count, 100, lambda value: min(value, EVENTS_COUNT_MAX)),
}


def _parse_argument(verb: str, name: str, given: Mapping[str, Any]) -> Any:
    argument = _ARGUMENTS[name]
    value = given.get(name, argument.default)
    if value is ... or not argument.is_valid(value):
        raise UsageError(f"{verb}: {name} must be {argument.type_description}")
    return argument.convert(value)


def _resolve_ids(ids: Sequence[str] | None, guard: GuardApi) -> list[str]:
    """Validate worker IDs and remove duplicates, preserving order. None selects all workers."""
    known_ids = list(guard.worker_ids())
    if ids is None:
        return known_ids
    if unknown := [name for name in ids if name not in set(known_ids)]:
        raise UsageError(
            "; ".join(unknown_worker_message(name, known_ids) for name in unknown[:NAMES_SHOWN_MAX])
        )
    return list(dict.fromkeys(ids))


def unknown_worker_message(name: str, known_ids: Sequence[str]) -> str:
    if not known_ids:
        return f"no worker {name[:80]!r}: this guard has none"
    if near := difflib.get_close_matches(name, known_ids, 3, 0.5):
        return f"no worker {name[:80]!r}; did you mean {' or '.join(near)}?"
    return f"no worker {name[:80]!r}; known workers: {join_names(known_ids, NAMES_SHOWN_MAX)}"
