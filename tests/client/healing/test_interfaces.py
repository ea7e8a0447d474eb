"""The choice of the network interface over which a replica sends its training state to peers.

The advertised address is the address at which peers fetch that state.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack
from datetime import timedelta
from urllib.parse import urlsplit

import pytest

from procguard.client.healing import transport
from procguard.errors import ConfigError

LONG = timedelta(seconds=60)
INTERFACES = {
    "lo": ["127.0.0.1"],
    "docker0": ["172.17.0.1"],
    "eth0": ["10.0.0.5"],
    "eth01": ["10.0.1.5"],
    "ib0": ["10.1.0.5", "fd00::5"],
    "ib1": ["fd01::5"],
}


@pytest.fixture
def advertised_host(monkeypatch):
    """Return a function that creates a transport with the given settings and returns its advertised host."""
    monkeypatch.setattr(transport, "local_interfaces", lambda: INTERFACES)

    def advertised_host(default="10.0.1.5", given=None, **values):
        for key, name in {"heal": "PROCGUARD_HEAL", "nccl": "NCCL_SOCKET", "gloo": "GLOO_SOCKET"}.items():
            monkeypatch.setenv(f"{name}_IFNAME", values.get(key, ""))
        made = transport.HTTPTransport(LONG, given)
        with ExitStack() as stack:
            stack.callback(made.shutdown)
            made.advertise(default)
            return urlsplit(made.metadata()).hostname

    return advertised_host


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "10.0.1.5"),
        ({"heal": "ib1", "nccl": "ib0"}, "fd01::5"),
        ({"nccl": "ib", "gloo": "eth0"}, "10.1.0.5"),
        ({"nccl": "bond,ib,eth"}, "10.1.0.5"),
        ({"nccl": "eth"}, "10.0.1.5"),
        ({"nccl": "=eth0"}, "10.0.0.5"),
        ({"nccl": "^docker"}, "10.0.1.5"),
        ({"nccl": "^docker,eth"}, "10.1.0.5"),
        ({"nccl": "^=docker0,eth01"}, "10.0.0.5"),
        ({"nccl": "bond", "gloo": "eth0,ib0"}, "10.0.0.5"),
        ({"nccl": "lo"}, "10.0.1.5"),
        ({"nccl": "ib", "default": "127.0.0.1"}, "127.0.0.1"),
        ({"nccl": "ib", "default": "node-3"}, "node-3"),
        ({"heal": "ib", "default": "127.0.0.1"}, "10.1.0.5"),
        ({"heal": "ib", "given": "node-3"}, "node-3"),
    ],
)
def test_the_advertised_address_belongs_to_the_interface_that_environment_variables_select(
    advertised_host, settings, expected
):
    """``PROCGUARD_HEAL_IFNAME`` has priority, then ``NCCL_SOCKET_IFNAME``, then ``GLOO_SOCKET_IFNAME``.

    An explicit host argument overrides all three.
    """
    assert advertised_host(**settings) == expected


def test_the_error_for_an_unknown_interface_lists_the_available_interfaces(advertised_host):
    with pytest.raises(ConfigError, match=r"PROCGUARD_HEAL_IFNAME='bond0'.*eth0"):
        advertised_host(heal="bond0")


def test_a_state_transfer_logs_its_size_throughput_and_network_interface(caplog):
    both = transport.HTTPTransport(LONG, "127.0.0.1")
    with ExitStack() as stack, caplog.at_level(logging.INFO):
        stack.callback(both.shutdown)
        both.send_checkpoint([1], 1, bytes(2_000_000), LONG)
        both.recv_checkpoint(0, both.metadata(), 1, LONG)
    assert all(part in caplog.text for part in ("2.0 MB", "MB/s", "interface lo"))
