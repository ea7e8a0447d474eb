"""The deadlines of single workers: their own watchdog timers, and the limit on uninterruptible sleep. No I/O.

A worker is considered hung if one of its timers expires before the worker releases that timer.

Workers use torch's ``FileTimerClient``, which writes one JSON line to set or release a timer. A release has a
negative expiration time. All times are Unix seconds, as in the workers.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, Literal

from msgspec import DecodeError, Struct, field, json
from msgspec.structs import replace

from procguard.errors import ProtocolError, UsageError

TIMERS_COUNT_MAX = 10_000
TIMEOUT_ENV_VAR = "TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT"
UNINTERRUPTIBLE_STATE = "D"


class Timer(Struct, frozen=True):
    """A timer that sends ``signal`` to a worker on expiry. With ``signal=0``, the expiry is only logged."""

    pid: int
    scope: Any = field(name="scope_id")
    expires_at: float = field(name="expiration_time")
    signal: int
    version: Literal[1] = 1


_decode_timer = json.Decoder(Timer).decode


class Timers:
    def __init__(self) -> None:
        self._timers: dict[tuple[int, str], Timer] = {}

    def handle_request(self, line: bytes) -> Timer:
        """Parse one line from ``FileTimerClient``, set or release the timer, and return it.

        Raises ``ProtocolError`` if the line is invalid or too many timers are active.
        """
        try:
            timer = _decode_timer(line)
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
        """Return each process's earliest expired timer, if any, and discard all timers of those processes."""
        expired: dict[int, Timer] = {}
        for timer in sorted(self._timers.values(), key=lambda timer: timer.expires_at):
            if timer.expires_at <= now:
                expired.setdefault(timer.pid, timer)
        self._timers = {key: timer for key, timer in self._timers.items() if timer.pid not in expired}
        return list(expired.values())

    def postpone(self, seconds: float) -> None:
        """Extend all timers, to compensate for time that the agent spent suspended."""
        for key, timer in self._timers.items():
            self._timers[key] = replace(timer, expires_at=timer.expires_at + seconds)

    def next_deadline(self) -> float:
        return min((timer.expires_at for timer in self._timers.values()), default=inf)

    def clear(self) -> None:
        self._timers.clear()


class StuckWorkers:
    """Tracks how long each worker has been in state D. A ``timeout_s`` of 0 disables the check.

    Such a worker cannot be killed and still holds its GPU, so the run fails instead of restarting.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._since: dict[int, float] = {}

    @classmethod
    def from_environment(cls, environment: Mapping[str, str], timeout_s: float | None) -> StuckWorkers:
        """Use ``timeout_s`` if it is not None, and otherwise read the timeout from ``environment``."""
        text = environment.get(TIMEOUT_ENV_VAR) or "0"
        try:
            return cls(max(0.0, float(text)) if timeout_s is None else timeout_s)
        except ValueError:
            raise UsageError(
                f"{TIMEOUT_ENV_VAR}: {text!r} is not a valid duration. Use seconds, or 0 to disable."
            ) from None

    def check(self, states: Mapping[int, str], now: float) -> int | None:
        """Return the local rank of a stuck worker, if any. ``states`` maps local ranks to process states."""
        self._since = {
            rank: self._since.get(rank, now)
            for rank, letter in states.items()
            if letter == UNINTERRUPTIBLE_STATE and self.timeout_s
        }
        return next((rank for rank, since in self._since.items() if now - since >= self.timeout_s), None)
