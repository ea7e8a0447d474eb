"""Timers that workers set for themselves: "if I have not released this by then, I hang".

A worker says so with torch's ``FileTimerClient``: one line of JSON for each timer that is set or released,
the second with a negative time. Pure: lines and the time (Unix seconds, as the workers count) come in.
"""

from __future__ import annotations

from math import inf
from typing import Any, Literal

from msgspec import DecodeError, Struct, field, json
from msgspec.structs import replace

from procguard.errors import ProtocolError

TIMERS_COUNT_MAX = 10_000


class Timer(Struct, frozen=True):
    """``signal``: what the worker gets when it expires; 0: nothing, it is only told of."""

    pid: int
    scope: Any = field(name="scope_id")
    expires_at: float = field(name="expiration_time")
    signal: int
    version: Literal[1] = 1


class Timers:
    """Those that are set."""

    def __init__(self) -> None:
        self._timers: dict[tuple[int, str], Timer] = {}

    def take(self, line: bytes) -> Timer:
        """Set or release a timer; returns it. Raises ``ProtocolError`` for a line that says neither."""
        try:
            timer = json.decode(line, type=Timer)
        except (DecodeError, UnicodeError, RecursionError) as error:
            raise ProtocolError(f"{line[:100]!r} is not a valid timer request: {error}") from None
        key = timer.pid, str(timer.scope)
        if timer.expires_at < 0:
            self._timers.pop(key, None)
        elif key in self._timers or len(self._timers) < TIMERS_COUNT_MAX:
            self._timers[key] = timer
        else:
            raise ProtocolError(f"the limit of {TIMERS_COUNT_MAX} timers was reached")
        return timer

    def take_expired(self, now: float) -> list[Timer]:
        """Those that are past their time, the first to expire first. A process has at most one of them: the
        others that it has set are forgotten with it."""
        expired: dict[int, Timer] = {}
        for timer in sorted(self._timers.values(), key=lambda timer: timer.expires_at):
            if timer.expires_at <= now:
                expired.setdefault(timer.pid, timer)
        self._timers = {key: timer for key, timer in self._timers.items() if timer.pid not in expired}
        return list(expired.values())

    def postpone(self, seconds: float) -> None:
        """Leave out time in which the agent did not run."""
        for key, timer in self._timers.items():
            self._timers[key] = replace(timer, expires_at=timer.expires_at + seconds)

    def next_deadline(self) -> float:
        """When the next one expires."""
        return min((timer.expires_at for timer in self._timers.values()), default=inf)

    def clear(self) -> None:
        """The workers have ended."""
        self._timers.clear()
