"""Chooses the address that this host advertises to its peers.

The result is always numeric, because peers may be unable to resolve this host's name. Nor can the name be
trusted locally: Debian and Ubuntu map it to 127.0.1.1.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from procguard.system.network.interfaces import Interfaces, interface_of, local_interfaces, select_address

LOOPBACK = "127.0.0.1"
GLOO_INTERFACES = "GLOO_SOCKET_IFNAME"
ROUTES = Path("/proc/net/route")
DISCARD_PORT = 9


def is_loopback(host: str) -> bool:
    """Return whether ``host`` means "this host" on every host. Names are not resolved."""
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return host.lower().rstrip(".") in ("localhost", "localhost.localdomain", "ip6-localhost")
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback or address.is_unspecified


def reachable_address(peer: str | None = None) -> str:
    """Return this host's address as seen from the host ``peer``.

    If ``peer`` is omitted or unreachable, return the address that other hosts can most likely reach. The
    result is a loopback address only if ``peer`` is one, or if this host has no other.
    """
    if peer is not None:
        with suppress(OSError):
            return address_toward(peer)
    return _external_address()


def address_toward(peer: str) -> str:
    """Like ``reachable_address``, but raises ``OSError`` if ``peer`` does not resolve or has no route."""
    problem: OSError = socket.gaierror(socket.EAI_NONAME, "not a valid host name")
    with suppress(UnicodeError):
        for family, kind, _, _, target in socket.getaddrinfo(peer, DISCARD_PORT, type=socket.SOCK_DGRAM):
            try:
                with socket.socket(family, kind) as probe:
                    probe.connect(target)  # selects a route, and sends nothing
                    address = str(probe.getsockname()[0])
            except OSError as error:
                problem = error
                continue
            # A name that is loopback here is this host's own name, by which other hosts reach it too.
            return _external_address() if is_loopback(address) and not is_loopback(peer) else address
    raise problem


def gloo_environment(address: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that Gloo needs to connect to other hosts, which reach this one at ``address``.

    Gloo advertises the first local address of this host's name, or loopback if there is none. That choice,
    like the user's, is kept if other hosts can use it.
    """
    if environ.get(GLOO_INTERFACES) or is_loopback(address):
        return {}
    interfaces = local_interfaces()
    if not is_loopback(_default_gloo_address(interfaces)):
        return {}
    name = interface_of(address, interfaces)
    return {GLOO_INTERFACES: name} if name else {}


def extra_gloo_environment(environ: Mapping[str, str], *, has_gloo_group: bool) -> dict[str, str]:
    """Return the variables that put one more Gloo group on a network that the job already uses.

    Gloo would use the host name, which may be on a management network that does not connect the nodes.
    """
    if environ.get(GLOO_INTERFACES):
        return {}
    interfaces = local_interfaces()
    default = _default_gloo_address(interfaces)
    # The script's own Gloo group already works on the default address.
    if has_gloo_group and _listens_on(default):
        return {}
    address = reachable_address(environ.get("MASTER_ADDR"))
    address = select_address(environ.get("NCCL_SOCKET_IFNAME", "").strip(), interfaces, address) or address
    name = interface_of(address, interfaces)
    return {GLOO_INTERFACES: name} if name and address != default and not is_loopback(address) else {}


def _default_gloo_address(interfaces: Interfaces) -> str:
    named = resolve(socket.gethostname())
    return next(
        (address for address in named if is_loopback(address) or interface_of(address, interfaces)), LOOPBACK
    )


def _listens_on(address: str) -> bool:
    """Return whether this process has a TCP socket that listens on ``address``.

    A Gloo group does not reveal its address, but keeps listening on it.
    """
    import psutil  # slow to import, and rarely needed

    process = psutil.Process()
    connections = getattr(process, "net_connections", None) or process.connections  # renamed in psutil 6
    try:
        return any(
            connection.status == psutil.CONN_LISTEN and address in connection.laddr
            for connection in connections("tcp")
        )
    except (OSError, psutil.Error):  # a sandbox may hide /proc/net
        return True


def is_local(host: str) -> bool:
    """Return whether ``host`` is a name or address of this host."""
    interfaces = local_interfaces()
    return any(is_loopback(address) or interface_of(address, interfaces) for address in resolve(host))


def is_remote_address(text: str) -> bool:
    """Return whether ``text`` is a numeric address of another host. Never waits for DNS."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return not (is_loopback(text) or interface_of(text, local_interfaces()))


def resolve(host: str) -> list[str]:
    """Return the addresses of ``host`` in the resolver's order, or [] if it has none."""
    try:
        return [str(found[4][0]) for found in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError):
        return []


def choose_address(interfaces: Interfaces, configured: str, named: Sequence[str], routes: str) -> str:
    """Choose the address that other hosts can most likely reach. This function does no I/O.

    Args:
        configured: the value of ``GLOO_SOCKET_IFNAME``.
        named: the addresses of this host's name.
        routes: the contents of ``/proc/net/route``.
    """
    for name in configured.split(","):
        if addresses := interfaces.get(name.strip()):
            return addresses[0]
    local = [address for addresses in interfaces.values() for address in addresses]

    candidates = [
        *(address for address in named if address in local),
        *(address for name in _default_route_interfaces(routes) for address in interfaces.get(name, ())),
        *sorted(local, key=lambda address: ":" in address),  # IPv4 first
    ]
    return next((address for address in candidates if not is_loopback(address)), LOOPBACK)


def _default_route_interfaces(routes: str) -> list[str]:
    """Return the interfaces that have a default route in ``/proc/net/route``, lowest metric first."""
    defaults = []
    for row in map(str.split, routes.splitlines()):
        if len(row) >= 8:
            interface, destination, _, _, _, _, metric, mask = row[:8]
            if destination == mask == "00000000":
                defaults.append((int(metric), interface))
    return [interface for _, interface in sorted(defaults)]


def _external_address() -> str:
    routes = ""
    with suppress(OSError):
        routes = ROUTES.read_text()
    configured = os.environ.get(GLOO_INTERFACES, "")
    return choose_address(local_interfaces(), configured, resolve(socket.gethostname()), routes)
