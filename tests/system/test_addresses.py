"""The address that a host advertises."""

from __future__ import annotations

import socket

import pytest

from procguard.client.membership.lighthouse_client import local_address_toward
from procguard.system.network import addresses
from procguard.system.network.addresses import (
    address_toward,
    choose_address,
    gloo_environment,
    is_loopback,
    reachable_address,
)

INTERFACES = {
    "lo": ["127.0.0.1", "::1"],
    "six": ["fd00::5"],
    "eth0": ["10.0.0.5", "fd01::5"],
    "eth1": ["10.1.0.5"],
    "ib0": ["10.2.0.5"],
}
ROUTES = """\
Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
eth0 0000000A 00000000 0001 0 0 0 00FFFFFF 0 0 0
ib0 00000000 0100020A 0003 0 0 600 00000000 0 0 0
eth1 00000000 0100010A 0003 0 0 100 00000000 0 0 0
"""


@pytest.mark.parametrize(
    ("configured", "named", "routes", "expected"),
    [
        ("ib0,eth0", ["10.0.0.5"], ROUTES, "10.2.0.5"),
        ("missing", ["10.0.0.5"], ROUTES, "10.0.0.5"),
        ("", ["127.0.1.1", "10.0.0.5"], ROUTES, "10.0.0.5"),
        ("", ["127.0.1.1"], ROUTES, "10.1.0.5"),
        ("", ["10.9.9.9"], ROUTES, "10.1.0.5"),
        ("", [], "", "10.0.0.5"),
    ],
)
def test_the_configured_interface_precedes_the_host_name_and_the_default_route(
    configured, named, routes, expected
):
    assert choose_address(INTERFACES, configured, named, routes) == expected


def test_a_host_without_a_network_advertises_loopback():
    assert choose_address({"lo": INTERFACES["lo"]}, "", ["127.0.1.1"], "") == "127.0.0.1"


def test_loopback_is_recognized_without_resolving_names():
    assert all(map(is_loopback, ["localhost", "127.0.1.1", "::1", "[::1]", "::ffff:127.0.0.1", "0.0.0.0"]))
    assert not any(map(is_loopback, ["node-0", "127.example.org", "10.0.0.5", "fd00::5"]))


@pytest.fixture
def debian_host(monkeypatch):
    """Make this process a host named node-0 that maps its name to 127.0.1.1 and has no DNS."""
    real = socket.getaddrinfo

    def lookup(host, *arguments, **keywords):
        host = {"node-0": "127.0.1.1", "localhost": "127.0.0.1"}.get(host, host)
        return real(host, *arguments, **keywords, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    monkeypatch.setattr(socket, "gethostname", lambda: "node-0")
    monkeypatch.setattr(addresses, "local_interfaces", lambda: {"lo": ["127.0.0.1"], "eth0": ["10.0.0.5"]})
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)


@pytest.mark.parametrize("peer", [None, "node-0", "unknown", "a" * 70])
def test_a_host_whose_name_is_loopback_advertises_its_interface(debian_host, peer):
    assert reachable_address(peer) == "10.0.0.5"


@pytest.mark.parametrize("peer", ["localhost", "127.0.0.1"])
def test_a_job_on_loopback_stays_on_loopback(debian_host, peer):
    assert reachable_address(peer) == "127.0.0.1"


def test_an_unknown_peer_is_an_error_for_a_caller_that_retries(debian_host):
    with pytest.raises(OSError):
        address_toward("unknown")


@pytest.mark.parametrize("hostname", ["node-0", "unknown"])
def test_gloo_is_given_an_interface_if_it_would_advertise_loopback(debian_host, monkeypatch, hostname):
    monkeypatch.setattr(socket, "gethostname", lambda: hostname)
    assert gloo_environment("10.0.0.5", {}) == {"GLOO_SOCKET_IFNAME": "eth0"}
    assert gloo_environment("10.0.0.5", {"GLOO_SOCKET_IFNAME": "ib0"}) == {}
    assert gloo_environment("127.0.0.1", {}) == {}


def test_gloo_keeps_the_address_of_a_host_name_that_peers_can_reach(debian_host, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "10.0.0.5")
    assert gloo_environment("10.0.0.5", {}) == {}


def test_a_trainer_warns_if_its_host_has_only_loopback(debian_host, monkeypatch, caplog):
    monkeypatch.setattr(addresses, "local_interfaces", lambda: {"lo": ["127.0.0.1"]})
    assert local_address_toward("localhost", 1) == "127.0.0.1" and not caplog.records
    assert local_address_toward("node-0", 1) == "127.0.0.1"
    assert "node-0 resolves to a loopback address" in caplog.text


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"NCCL_SOCKET_IFNAME": "ib"}, "ib0"),
        ({"NCCL_SOCKET_IFNAME": "^admin"}, "eth0"),
        ({"NCCL_SOCKET_IFNAME": "missing"}, "eth0"),
        ({}, "eth0"),
        ({"NCCL_SOCKET_IFNAME": "=admin"}, None),
        ({"NCCL_SOCKET_IFNAME": "ib", "GLOO_SOCKET_IFNAME": "eth0"}, None),
    ],
)
def test_an_extra_gloo_group_follows_nccl_and_else_the_route_to_the_master(monkeypatch, variables, expected):
    interfaces = {"admin": ["10.1.0.5"], "ib0": ["10.2.0.5"], "eth0": ["10.3.0.5"]}
    monkeypatch.setattr(addresses, "local_interfaces", lambda: interfaces)
    monkeypatch.setattr(addresses, "address_toward", {"master": "10.3.0.5"}.get)
    monkeypatch.setattr(socket, "gethostname", lambda: "10.1.0.5")
    found = addresses.extra_gloo_environment(variables | {"MASTER_ADDR": "master"}, has_gloo_group=False)
    assert found.get("GLOO_SOCKET_IFNAME") == expected
