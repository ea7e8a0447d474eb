"""Ports that belong to a test from the moment it chooses them until its module ends.

A reserved port stays bound, but does not listen. It refuses connections, and a server that sets
``SO_REUSEADDR``, as those of ProcGuard, ZeroMQ and PyTorch do, can bind it any number of times. The kernel
does not assign it to another socket, and no other test process can reserve it.
"""

from __future__ import annotations

import random
import socket
from contextlib import ExitStack, suppress

from procguard.agent.discovery.endpoints import lighthouse_ports

PORTS = range(20_000, 27_000, 2)
"""With the ports that ``master_port`` derives, these end below the defaults of ProcGuard and torchrun."""
_reserved = ExitStack()
_random = random.SystemRandom()


def _reserve(ports_of):
    """Return a port P, after reserving all of ``ports_of(P)``."""
    for first in _random.sample(PORTS, 200):
        with suppress(OSError), ExitStack() as stack:
            for port in set(ports_of(first)):
                held = stack.enter_context(socket.socket())
                held.bind(("0.0.0.0", port))  # exclusive, because the option is not set yet
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            _reserved.push(stack.pop_all())
            return first
    raise AssertionError(f"no free ports from {PORTS.start} to {PORTS.stop}")


def reserve_ports():
    """Return the first of two consecutive ports, as a lighthouse needs them."""
    return _reserve(lambda port: (port, port + 1))


def master_port():
    """Return a port P for ``--master-port``, with P + 1 and the lighthouse ports derived from both."""

    def ports_of(port):
        firsts = port, *lighthouse_ports(port), *lighthouse_ports(port + 1)
        return [each for first in firsts for each in (first, first + 1)]

    return _reserve(ports_of)


def release_ports():
    _reserved.close()
