"""Argument validation and error translation for the torchft-compatible classes."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from procguard.errors import ProcGuardError, UsageError

TORCHFT_TIMEOUT_MESSAGE = 'status: Cancelled, message: "Timeout expired"'
PORT_MAX = 65_535
TEXT_CHARS_MAX = 4096


@contextmanager
def translate_errors() -> Iterator[None]:
    """Re-raise a ProcGuard error as the ``TimeoutError`` or ``RuntimeError`` that torchft would raise.

    Timeout messages include torchft's wording, because some callers match on it.
    """
    try:
        yield
    except ProcGuardError as error:
        if isinstance(error, TimeoutError):
            raise TimeoutError(f"{error} ({TORCHFT_TIMEOUT_MESSAGE})") from error
        raise RuntimeError(str(error)) from error


def to_seconds(name: str, span: object) -> float:
    """Convert a ``timedelta`` to seconds. Raises ``TypeError`` for any other type, as torchft does."""
    if not isinstance(span, timedelta):
        raise TypeError(f"{name} is {span!r}; expected a datetime.timedelta, such as timedelta(seconds=5)")
    return span.total_seconds()


def check_int(name: str, value: object) -> int:
    """Return ``value`` if it is a non-negative int64, or raise ``UsageError``."""
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise UsageError(f"{name} is {value!r}; expected a non-negative integer")
    return value


def check_str(name: str, value: object) -> str:
    """Return ``value`` if it is a string within the wire protocol's length limit, or raise ``UsageError``."""
    if not isinstance(value, str) or len(value) > TEXT_CHARS_MAX:
        raise UsageError(
            f"{name} is {str(value)[:80]!r}; expected a string of at most {TEXT_CHARS_MAX} characters"
        )
    return value


def parse_bind(bind: str) -> tuple[str, int]:
    """Split an address such as ``[::]:0`` into its IP address and port. Raises ``UsageError``."""
    host, colon, port = bind.rpartition(":") if isinstance(bind, str) else ("", "", "")
    with suppress(ValueError):
        address = ipaddress.ip_address(host[1:-1] if host[:1] + host[-1:] == "[]" else host)
        if colon and port.isdecimal() and int(port) <= PORT_MAX:
            return str(address), int(port)
    raise UsageError(
        f"bind is {bind!r}; expected an address and a port, such as '[::]:29510' or '127.0.0.1:0'"
    )
