"""Chooses the address and port on which a trainer listens for its peers."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from contextlib import suppress

from procguard.errors import UsageError

PORT_RANGE_ENV = "PROCGUARD_PORT_RANGE"
PORT_MAX = 65535


def _parse_range(text: str) -> range:
    first, _, last = (part.strip() for part in text.partition("-"))
    if not (first.isdecimal() and last.isdecimal() and 0 < int(first) <= int(last) <= PORT_MAX):
        raise UsageError(f"{text!r} is not a valid port range; use FIRST-LAST, such as 29600-29699")
    return range(int(first), int(last) + 1)


def candidate_ports(port: int = 0) -> Sequence[int]:
    """Return the ports to try: ``port`` if nonzero, else ``PROCGUARD_PORT_RANGE``, else 0 (any free port)."""
    from procguard.env import Variable  # imported lazily to keep startup fast

    ports = None if port else Variable(PORT_RANGE_ENV, _parse_range).read(os.environ)
    return ports if isinstance(ports, range) else [port]


def bind_address(advertised: str | None) -> str:
    """Return the address to bind: the advertised one if it is loopback, or else "" for all interfaces.

    Behind NAT, the advertised address belongs to no local interface, so it could not be bound.
    """
    if advertised == "localhost":
        return "127.0.0.1"
    host = (advertised or "").strip("[]")
    return host if host == "::1" or (host.startswith("127.") and host.replace(".", "").isdecimal()) else ""


def listen(address: str, port: int, backlog: int, preferred: int = 0) -> socket.socket:
    """Listen on one of the ``candidate_ports``, trying ``preferred`` first. Raises ``UsageError``.

    ``preferred`` lets a caller keep its port when it listens again on another address.
    """
    ports = candidate_ports(port)
    for candidate in [preferred, *ports] if preferred else ports:
        try:
            return _listen(address, candidate, backlog)
        except (OSError, OverflowError) as error:
            if port or getattr(error, "errno", None) != errno.EADDRINUSE:
                raise UsageError(
                    f"cannot listen on port {candidate} ({error}); choose another port, or 0 for any free one"
                ) from error
    raise UsageError(
        f"no free port in {PORT_RANGE_ENV}={ports[0]}-{ports[-1]}; allow three ports per rank on a host"
    )


def _listen(address: str, port: int, backlog: int) -> socket.socket:
    if not 0 <= port <= PORT_MAX:
        raise OverflowError(f"a port must be between 0 and {PORT_MAX}")
    if not address and socket.has_dualstack_ipv6():
        with suppress(OSError):  # IPv6 may be disabled, so fall back to IPv4 on any error
            return socket.create_server(
                ("", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True
            )
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, port), family=family, backlog=backlog)
