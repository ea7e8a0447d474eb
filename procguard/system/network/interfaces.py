"""Selects a network interface by name, in the syntax of ``NCCL_SOCKET_IFNAME``."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence

Interfaces = Mapping[str, Sequence[str]]
"""The addresses of each interface, IPv4 first."""


def local_interfaces() -> Interfaces:
    """Return the interfaces that are up and have an address that is not link-local."""
    import psutil  # slow to import, and rarely needed

    found = {}
    statistics = psutil.net_if_stats()
    for name, entries in psutil.net_if_addrs().items():
        addresses = [
            entry.address
            for family in (socket.AF_INET, socket.AF_INET6)
            for entry in entries
            if entry.family == family and "%" not in entry.address
        ]
        if addresses and (name not in statistics or statistics[name].isup):
            found[name] = addresses
    return found


def interface_of(address: str, interfaces: Interfaces) -> str | None:
    return next((name for name, addresses in interfaces.items() if address in addresses), None)


def select_address(names: str, interfaces: Interfaces, current: str) -> str | None:
    """Return an address of an interface that matches ``names``, preferring the address ``current``.

    Args:
        names: prefixes of interface names, separated by commas. The first prefix with a match is used. A
            leading ``=`` requires exact names. A leading ``^`` selects the interfaces that do not match.
    """
    excludes = names.startswith("^")
    is_exact = names.removeprefix("^").startswith("=")
    patterns = [name.strip() for name in names.lstrip("^=").split(",") if name.strip()]
    matches = [
        [name for name in interfaces if (name == pattern if is_exact else name.startswith(pattern))]
        for pattern in patterns
    ]
    if excludes:
        excluded = {"lo"}.union(*matches)
        selected = [name for name in interfaces if name not in excluded]
    else:
        selected = next((match for match in matches if match), [])
    addresses = [address for name in selected for address in interfaces[name]]
    return current if current in addresses else next(iter(addresses), None)
