"""How the values of ``procguard-run``'s options are read: each from its text, or a ``UsageError`` with the
remedy.

Pure, but for ``workers_count``, which leaves the counting to ``devices``.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from typing import Any, NamedTuple

from procguard.agent.files.logs import Std
from procguard.errors import UsageError
from procguard.system.signals import signal_number

Read = Callable[[str], Any]


class Written(NamedTuple):
    """A value as it was written, and where: an option, or a variable."""

    source: str
    value: Any


PORT_MAX = 65_535
WORKERS_COUNT_MAX = 4_096
DEVICES = ("gpu", "cpu", "auto", "xpu")


def text(value: str) -> str:
    """As it stands."""
    return value


def flag(value: str) -> bool:
    """Of a variable: torchrun takes 1 and 0."""
    if not value.isdecimal():
        raise UsageError(f"{value!r} is not a valid flag value. Use 1 or 0.")
    return bool(int(value))


def whole(least: int) -> Read:
    """A whole number from ``least`` on."""

    def read(value: str) -> int:
        if not value.isdecimal() or int(value) < least:
            raise UsageError(f"{value!r} is not an integer greater than or equal to {least}")
        return int(value)

    return read


def port(value: str) -> int:
    """A TCP port."""
    if not value.isdecimal() or int(value) > PORT_MAX:
        raise UsageError(f"{value!r} is not a valid port. Use a number from 0 to {PORT_MAX}")
    return int(value)


def seconds(value: str) -> float:
    """A time span."""
    try:
        found = float(value)
    except ValueError:
        found = -1.0
    if not 0 <= found < 1e9:
        raise UsageError(f"{value!r} is not a valid duration. Use seconds, such as 30 or 0.5")
    return found


def seconds_or_auto(value: str) -> float | str:
    """A time span, or one that is learned."""
    return value if value == "auto" else seconds(value)


def one_of(*words: str) -> Read:
    """One of these words."""

    def read(value: str) -> str:
        if value not in words:
            raise UsageError(f"{value!r} is not a valid choice. Use {' or '.join(words)}")
        return value

    return read


def workers_count(value: str) -> int | str:
    """A number, or what is to be counted."""
    if value in DEVICES:
        return value
    if not value.isdecimal() or not 1 <= int(value) <= WORKERS_COUNT_MAX:
        raise UsageError(f"{value!r} is not a valid worker count. Use a positive integer, gpu, cpu, or auto.")
    return int(value)


def nodes(value: str) -> tuple[int, int]:
    """The least and the greatest number of nodes."""
    least, colon, most = value.partition(":")
    found = [int(part) for part in (least, most if colon else least) if part.isdecimal()]
    if len(found) != 2 or not 1 <= found[0] <= found[1]:
        raise UsageError(f"{value!r} is not a valid node count. Use N or MIN:MAX, such as 2 or 1:4.")
    return found[0], found[1]


def start_method(value: str) -> str:
    """Accepted for torchrun's sake: workers are always new programs."""
    return str(one_of("spawn", "fork", "forkserver")(value))


def event_log(value: str) -> str:
    """Where events go, beside the log folder."""
    return str(one_of("null", "console")(value))


def streams(value: str) -> Std | dict[int, Std]:
    """Which streams, of all or by local rank."""
    return Std.from_str(value)


def ranks(value: str) -> frozenset[int]:
    """A list of local ranks."""
    parts = [part.strip() for part in value.split(",")] if value else []
    if not all(part.isdecimal() for part in parts):
        raise UsageError(f"{value!r} is not a comma-separated list of local ranks, such as 0,1")
    return frozenset(map(int, parts))


def words(value: str) -> list[str]:
    """Words with commas between them; two commas are one that is meant."""
    return [word.replace("\0", ",") for word in value.replace(",,", "\0").split(",")] if value else []


def command(value: str) -> list[str]:
    """A program and its arguments, quoted as for a shell; there is none."""
    try:
        return shlex.split(value)
    except ValueError as error:
        raise UsageError(f"{value!r} is not a valid command ({error}). Use shell quoting.") from None


def pairs(value: str) -> dict[str, str]:
    """``key=value`` with commas between them."""
    found = {}
    for part in filter(None, (part.strip() for part in value.split(","))):
        key, equals, setting = part.partition("=")
        if not equals or not key.strip():
            raise UsageError(f"{part!r} is not in the format KEY=VALUE")
        found[key.strip()] = setting.strip()
    return found


def signals(value: str) -> str:
    """Names of signals, with commas between them."""
    names = [name.strip() for name in value.split(",") if name.strip()]
    for name in names:
        if signal_number(name, "signal") in (signal_number("KILL", ""), signal_number("STOP", "")):
            raise UsageError(f"{name} cannot be caught. Remove it from the list.")
    return value
