"""Probes the links on which the workers' connections get no answer.

A link counts as down only if both a worker's connection and a probe fail. A firewall can block the probe
alone, and a connection keeps backing off for a while after its link has returned.

While the workers stand still, ``world_watch`` repeatedly publishes each node's ``describe``, and passes those
of all nodes to ``probe``. A node that another one lists as silent opens a port, which is probed in a later
exchange.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from procguard.client.membership.diagnosis import unreachable
from procguard.errors import UsageError
from procguard.system.network import peer_ports
from procguard.system.network.connections import Connection
from procguard.wire.diagnosis_messages import PROBE_TARGETS_MAX

TIMEOUTS_MIN = 3
"""A congested link also loses packets, but not the same one this often."""
BACKLOG = 1024


class Endpoints(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one node tells the others.

    Attributes:
        own: The local addresses of its workers' sockets, which may be on any interface.
        silent: The remote addresses that do not answer its workers.
        port: Where it accepts probes, or 0.
    """

    own: tuple[str, ...] = ()
    silent: tuple[str, ...] = ()
    port: int = 0


class LinkProbe:
    """One node's side of the probes. It opens a port only once another node gets no answer from it."""

    def __init__(self) -> None:
        self._listener: socket.socket | None = None

    def describe(self, connections: Sequence[Connection]) -> Endpoints:
        own = {connection.local_address for connection in connections}
        silent = {
            connection.remote_address for connection in connections if connection.timeouts >= TIMEOUTS_MIN
        }
        port = self._listener.getsockname()[1] if self._listener else 0
        return Endpoints(tuple(sorted(own)), tuple(sorted(silent - own)), port)

    def probe(self, own: Endpoints, nodes: Mapping[int, Endpoints]) -> tuple[int, ...]:
        """Return the nodes that this one cannot reach. If there are any, that takes about a second."""
        if any(address in own.own for node in nodes.values() for address in node.silent):
            self._accept()
        # An address that several nodes have, such as loopback, does not identify a node.
        owners = Counter(address for node in nodes.values() for address in node.own)
        targets = {
            f"{address}:{node.port}": index
            for index, node in sorted(nodes.items())
            for address in node.own
            if node.port and address in own.silent and owners[address] == 1
        }
        return tuple(targets[target] for target in unreachable(list(targets)[:PROBE_TARGETS_MAX]))

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()
            self._listener = None

    def _accept(self) -> None:
        with suppress(UsageError, OSError):  # without a port, the link is not probed
            self._listener = self._listener or peer_ports.listen("", 0, BACKLOG)
            self._listener.setblocking(False)
            for _ in range(BACKLOG):
                self._listener.accept()[0].close()
