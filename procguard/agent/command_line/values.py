"""Parsers for the option values of ``procguard-run``.

Each takes a string, and raises ``UsageError`` with a suggested fix if it is invalid.
"""

from __future__ import annotations

import ipaddress
import os
import shlex
from collections.abc import Callable
from typing import Any, NamedTuple

from procguard.env import parse_steps_or_duration
from procguard.errors import UsageError
from procguard.snapshots.storage.locations import BucketUrl, locate
from procguard.system.signals import signal_number
from procguard.system.text import is_http_url

ValueParser = Callable[[str], Any]


class RawValue(NamedTuple):
    """An unparsed value, and the option or environment variable that it came from."""

    source: str
    value: Any


PORT_MAX = 65_535
WORKERS_COUNT_MAX = 4_096
DEVICES = ("gpu", "cpu", "auto", "xpu")


def text(value: str) -> str:
    return value


def directory(value: str) -> str:
    """Return a URL or an absolute path, because a worker may change its working directory."""
    if not value.strip() or "\0" in value:
        raise UsageError(f"{value!r} is not a valid directory. Use a path or a bucket's URL.")
    if isinstance(location := locate(value), BucketUrl):
        return str(location)
    path = os.path.abspath(location)
    if os.path.exists(path) and not os.path.isdir(path):
        raise UsageError(f"{value!r} is a file. Use a directory, which need not exist yet.")
    return path


def flag(value: str) -> bool:
    """Parse a flag's environment variable, which is 1 or 0 as in torchrun."""
    if not value.isdecimal():
        raise UsageError(f"{value!r} is not a valid flag value. Use 1 or 0.")
    return bool(int(value))


def integer(minimum: int) -> ValueParser:

    def parse(value: str) -> int:
        if not value.isdecimal() or int(value) < minimum:
            raise UsageError(f"{value!r} is not an integer greater than or equal to {minimum}")
        return int(value)

    return parse


def port(value: str) -> int:
    if not value.isdecimal() or int(value) > PORT_MAX:
        raise UsageError(f"{value!r} is not a valid port. Use a number from 0 to {PORT_MAX}")
    return int(value)


def ip_address(value: str) -> str:
    try:
        return str(ipaddress.ip_address("127.0.0.1" if value == "localhost" else value))
    except ValueError:
        raise UsageError(f"{value!r} is not an IP address. Use 0.0.0.0 for all interfaces") from None


def secret_url(value: str) -> str:
    if value and not is_http_url(value):
        raise UsageError(
            "the value, which is not shown because it may hold a secret, is not a valid URL. Use http:// or "
            "https://, a host, and no spaces"
        )
    return value


def seconds(value: str) -> float:
    try:
        found = float(value)
    except ValueError:
        found = -1.0
    if not 0 <= found < 1e9:
        raise UsageError(f"{value!r} is not a valid duration. Use seconds, such as 30 or 0.5")
    return found


def seconds_or_auto(value: str) -> float | str:
    return value if value == "auto" else seconds(value)


def interval(value: str) -> str:
    """Validate a number of steps or a duration. The workers get it as text."""
    parse_steps_or_duration(value)
    return value


def one_of(*words: str) -> ValueParser:

    def parse(value: str) -> str:
        if value not in words:
            raise UsageError(f"{value!r} is not a valid choice. Use {' or '.join(words)}")
        return value

    return parse


def workers_count(value: str) -> int | str:
    """Parse ``--nproc-per-node``: a number, or a device type such as ``gpu``."""
    if value in DEVICES:
        return value
    if not value.isdecimal() or not 1 <= int(value) <= WORKERS_COUNT_MAX:
        raise UsageError(f"{value!r} is not a valid worker count. Use a positive integer, gpu, cpu, or auto.")
    return int(value)


def nodes(value: str) -> tuple[int, int]:
    """Parse ``N`` or ``MIN:MAX`` into the minimum and maximum number of nodes."""
    least, colon, most = value.partition(":")
    found = [int(part) for part in (least, most if colon else least) if part.isdecimal()]
    if len(found) != 2 or not 1 <= found[0] <= found[1]:
        raise UsageError(f"{value!r} is not a valid node count. Use N or MIN:MAX, such as 2 or 1:4.")
    return found[0], found[1]


def ranks(value: str) -> frozenset[int]:
    """Parse a comma-separated list of local ranks."""
    parts = [part.strip() for part in value.split(",")] if value else []
    if not all(part.isdecimal() for part in parts):
        raise UsageError(f"{value!r} is not a comma-separated list of local ranks, such as 0,1")
    return frozenset(map(int, parts))


def words(value: str) -> list[str]:
    """Parse a comma-separated list, in which two commas stand for a literal comma."""
    return [word.replace("\0", ",") for word in value.replace(",,", "\0").split(",")] if value else []


def command(value: str) -> list[str]:
    """Split a command using shell quoting rules. The command is not run by a shell."""
    try:
        return shlex.split(value)
    except ValueError as error:
        raise UsageError(f"{value!r} is not a valid command ({error}). Use shell quoting.") from None


def pairs(value: str) -> dict[str, str]:
    """Parse comma-separated ``key=value`` pairs."""
    found = {}
    for part in filter(None, (part.strip() for part in value.split(","))):
        key, equals, setting = part.partition("=")
        if not equals or not key.strip():
            raise UsageError(f"{part!r} is not in the format KEY=VALUE")
        found[key.strip()] = setting.strip()
    return found


def signals(value: str) -> str:
    """Validate a comma-separated list of signal names."""
    names = [name.strip() for name in value.split(",") if name.strip()]
    for name in names:
        if signal_number(name, "signal") in (signal_number("KILL", ""), signal_number("STOP", "")):
            raise UsageError(f"{name} cannot be caught. Remove it from the list.")
    return value
