"""The API of a running guard: each verb, what it takes and what it returns.

``GuardApi`` is what the guard offers; ``perform`` does one verb for whoever asks in JSON. Who asks may be
another version, or a person at ``socat``: so each argument is checked here, and an unknown worker is answered
with the nearest names *before* anything is done to the others. Pure: the object behind ``GuardApi`` does the
work.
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

NAMES_SHOWN_MAX = 20
EVENTS_COUNT_MAX = 1_000
SEQ_MAX = 1 << 62


class GuardApi(Protocol):
    """The verbs by name, with their arguments. Called from several threads at once.

    Every method may raise ``UsageError`` (the question must change) or another ``ProcGuardError``. All are
    idempotent: a worker that runs is started with success, one that does not is stopped with success.
    """

    def worker_ids(self) -> Sequence[str]:
        """Of all workers; measures nothing. Not a verb."""
        ...

    def status(self) -> GuardSnapshot:
        """The whole state; measures each worker."""
        ...

    def log_paths(self, id: str) -> Mapping[str, str]:
        """Absolute paths by stream (``stdout``, ``stderr``), the same one twice where both go to one file."""
        ...

    def read_log(self, id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        """A part of what a worker has printed to ``stdout`` or ``stderr``; ``offset`` None: the last bytes.

        Not a verb: ``procguard logs`` reads the files itself.
        """
        ...

    def tasks(self) -> Mapping[str, Any]:
        """``{"workers": {worker id: [task id]}, "queue": [task id]}``; the queue is nobody's."""
        ...

    def events(self, after_seq: int | None, count: int) -> Sequence[Mapping[str, Any]]:
        """The first events after ``after_seq``, or, where that is None, the last there are; oldest first.

        ``{"seq", "at", "worker_id" or null, "kind", "text"}``; ``seq`` grows with each event of this guard.
        """
        ...

    def failures(self, count: int) -> Sequence[Mapping[str, Any]]:
        """The last failures that there are reports of, newest first, also of earlier guards.

        ``{"id", "worker_id", "at", "status", "cause", "text", "pid", "exit_kind"}``; ``at`` is in Unix
        seconds, ``exit_kind`` null for one whose process lived.
        """
        ...

    def failure(self, failure_id: str) -> Mapping[str, Any]:
        """The whole report: also ``exit stderr history machine``, and of a hang ``stacks``."""
        ...

    def start(self, ids: Sequence[str]) -> Mapping[str, bool]:
        """For each worker whether it runs now."""
        ...

    def stop(self, ids: Sequence[str], force: bool) -> Mapping[str, bool]:
        """For each worker whether nothing of it lives any longer."""
        ...

    def restart(self, ids: Sequence[str]) -> Mapping[str, bool]:
        """For each worker whether it runs now, and not as the process that it was."""
        ...

    def kill(self, ids: Sequence[str], signal: int) -> Mapping[str, bool]:
        """For each worker whether there was a process to signal."""
        ...

    def reload(self) -> Mapping[str, Any]:
        """Read the configuration file again, and follow it; the fields of ``reload.ReloadResult``."""
        ...


READING = ("status", "log_paths", "tasks", "events", "failures", "failure")
"""Verbs that change nothing."""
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
"""The arguments of each verb, in JSON as in ``GuardApi``."""


def perform(guard: GuardApi, request: Request) -> Any:
    """Do what is asked for; the result is what ``json`` can write.

    Raises:
        UsageError: there is no such verb, argument or worker.
        ProcGuardError: the guard could not.
    """
    verb, given = request
    if verb not in VERBS:
        raise UsageError(f"unknown command {verb[:40]!r}; this guard supports {', '.join(VERBS)}")
    arguments = {name: _checked(verb, name, given) for name in VERBS[verb]}
    if unknown := sorted(given.keys() - arguments.keys()):
        raise UsageError(f"{verb}: unknown argument {unknown[0][:40]!r}")
    if "id" in arguments:
        _known([arguments["id"]], guard)
    if "ids" in arguments:
        arguments["ids"] = _known(arguments["ids"], guard)
    result = getattr(guard, verb)(**arguments)
    return asdict(result) if isinstance(result, GuardSnapshot) else result


class _Argument(NamedTuple):
    wanted: str
    """What it must be, in words."""
    fits: Callable[[Any], bool]
    default: Any = ...
    """``...``: it must be given."""
    read: Callable[[Any], Any] = lambda value: value


def _is_ids(value: Any) -> bool:
    """``null`` means all, and nothing is never all."""
    if value is None:
        return True
    return isinstance(value, list) and bool(value) and all(isinstance(name, str) for name in value)


def _is_text(value: Any) -> bool:
    return isinstance(value, str)


def _is_count(value: Any) -> bool:
    return type(value) is int and value >= 0


_ARGUMENTS = {
    "id": _Argument("a string", _is_text),
    "ids": _Argument("a list of worker IDs, or null for all", _is_ids),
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


def _checked(verb: str, name: str, given: Mapping[str, Any]) -> Any:
    argument = _ARGUMENTS[name]
    value = given.get(name, argument.default)
    if value is ... or not argument.fits(value):
        raise UsageError(f"{verb}: {name} must be {argument.wanted}")
    return argument.read(value)


def _known(ids: Sequence[str] | None, guard: GuardApi) -> list[str]:
    """The workers that are meant, each once, in order; None means all."""
    there = list(guard.worker_ids())
    if ids is None:
        return there
    if unknown := [name for name in ids if name not in set(there)]:
        raise UsageError("; ".join(unknown_worker(name, there) for name in unknown[:NAMES_SHOWN_MAX]))
    return list(dict.fromkeys(ids))


def unknown_worker(name: str, there: Sequence[str]) -> str:
    if not there:
        return f"no worker {name[:80]!r}: this guard has none"
    if near := difflib.get_close_matches(name, there, 3, 0.5):
        return f"no worker {name[:80]!r}; did you mean {' or '.join(near)}?"
    more = f" and {len(there) - NAMES_SHOWN_MAX} more" if len(there) > NAMES_SHOWN_MAX else ""
    return f"no worker {name[:80]!r}; known workers: {', '.join(there[:NAMES_SHOWN_MAX])}{more}"
