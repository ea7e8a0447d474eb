"""Addresses, ports and authentication of the connections between replicas.

``RingProcessGroup`` is ProcGuard's ring all-reduce over TCP. In a job with authentication keys, the members
of each quorum derive a shared secret, which authenticates their connections to each other.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import numpy as np
import psutil
import pytest

from benchmarks.fleet import lighthouse
from procguard.adapters.collective import RingProcessGroup
from procguard.adapters.collective.links import GreetingReader, Kind, RingConfig, greet
from procguard.client import Manager
from procguard.client.healing.transport import HTTPTransport
from procguard.client.membership.lighthouse_client import local_address_toward
from procguard.client.step.description import Description, quorum_secret
from procguard.errors import CollectiveError, ConfigError, UsageError
from procguard.transport.zmq.rank_server import ZmqRankServer
from tests.adapters.ranks import LONG, assert_works
from tests.adapters.ring_ranks import Ranks, connect_to, port_of
from tests.client.fakes import participant, quorum
from tests.harness.waiting import DEADLINE_S
from tests.keys import Keys


def listening_on(port):
    """Return the local IP addresses that have a listening socket on ``port``."""
    connections = psutil.net_connections("tcp")
    return {c.laddr.ip for c in connections if c.status == "LISTEN" and c.laddr.port == port}


def test_a_temporary_dns_failure_for_the_lighthouse_host_is_retried(monkeypatch):
    answers = [socket.getaddrinfo("127.0.0.1", 1, type=socket.SOCK_DGRAM), None]

    def lookup(*args, **kwargs):
        if (answer := answers.pop()) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "try again")
        return answer

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    assert local_address_toward("localhost", 1, DEADLINE_S) == "127.0.0.1" and not answers


def test_a_replica_listens_only_on_ports_in_the_configured_port_range(monkeypatch):
    """If ``PROCGUARD_PORT_RANGE`` has no free port left, creating a process group raises an error."""
    monkeypatch.setenv("PROCGUARD_PORT_RANGE", "19700-19799")
    with Ranks() as ranks, closing(ZmqRankServer("127.0.0.1")) as server, ExitStack() as stack:
        stack.callback((transport := HTTPTransport(LONG)).shutdown)
        ports = {
            port_of(ranks.add(1)[0].handle()),
            port_of(server.address),
            urlsplit(transport.metadata()).port,
        }
        assert len(ports) == 3 and ports <= set(range(19700, 19800))
        monkeypatch.setenv("PROCGUARD_PORT_RANGE", f"{min(ports)}-{min(ports)}")
        with pytest.raises(UsageError, match="PROCGUARD_PORT_RANGE"):
            RingProcessGroup()


@pytest.mark.parametrize("text", ["29600", "9-1", "0-5", "1-70000", "a-b"])
def test_an_invalid_port_range_is_rejected(monkeypatch, text):
    monkeypatch.setenv("PROCGUARD_PORT_RANGE", text)
    with pytest.raises(ConfigError, match=text):
        RingProcessGroup()


@pytest.mark.parametrize("secret", [b"", b"of another quorum"])
def test_a_ring_rejects_an_incoming_connection_with_a_wrong_secret_and_still_forms(secret):
    with Ranks() as ranks:
        groups = ranks.add(2)
        handles = tuple(group.handle() for group in groups)
        for group in groups:
            group.authenticate(b"secret")
        first = ranks.start(groups[0].configure, handles, 0, 1, LONG)
        with connect_to(handles[0]) as outsider:
            greet(outsider, Kind.HELLO, RingConfig(1, 1, handles, secret))
            assert GreetingReader().read(outsider).kind == Kind.REFUSE
        groups[1].configure(handles, 1, 1, LONG)
        first.result(DEADLINE_S)
        assert_works(ranks, groups)


def test_configuring_a_ring_fails_if_the_peer_it_connects_to_lacks_the_secret():
    with Ranks() as ranks, socket.create_server(("127.0.0.1", 0)) as server:
        (group,) = ranks.add(1)
        group.authenticate(b"secret")
        handles = (group.handle(), f"127.0.0.1:{server.getsockname()[1]}")
        configuring = ranks.start(group.configure, handles, 0, 1, LONG)
        with server.accept()[0] as connection:
            greet(connection, Kind.WELCOME, RingConfig(1, 1, handles))
            with pytest.raises(CollectiveError, match="authentication"):
                configuring.result(DEADLINE_S)


def test_a_quorum_has_no_shared_secret_if_one_member_runs_an_older_procguard_release():
    current = participant("a", data=Description(["model"], True, "ab").encode())
    assert Description.from_participant(current) == (["model"], True, "ab", False, False)
    assert quorum_secret(quorum(1, current), 0) and not quorum_secret(quorum(1, current, participant("b")), 0)


def test_each_quorum_gets_a_new_secret_and_replicas_listen_only_on_their_own_address(tmp_path, monkeypatch):
    """Two replicas with authentication keys form two successive quorums, which must have different secrets.

    Each replica advertises a different loopback address to its peers, and must listen only on that address.
    """
    keys, secrets = Keys(tmp_path / "keys"), []
    monkeypatch.setenv("PROCGUARD_KEYS", str(keys.directory))
    with lighthouse(f"--keys={keys.directory}") as address, ExitStack() as stack:
        groups, managers = [RingProcessGroup(), RingProcessGroup(host="127.0.0.7")], []
        for group, name, host in zip(groups, "ab", ("127.0.0.1", "127.0.0.7"), strict=True):
            manager = Manager(
                group,
                len,
                dict,
                2,
                lighthouse_addr=address.replace("localhost", "127.0.0.1"),
                replica_id=name,
            )
            stack.callback(manager.shutdown)
            managers.append(manager)
            assert group.handle().startswith(host)
            assert (
                listening_on(port_of(group.handle()))
                == listening_on(manager._transport._source.port)
                == {host}
            )
        for _ in range(2):
            for manager in managers:
                manager.start_quorum()
            for work in [manager.allreduce(np.ones(1)) for manager in managers]:
                work.wait()
            assert [manager.errored() for manager in managers] == [None, None]
            secrets += {group._quorum.config.secret for group in groups}
            for manager in managers:
                manager.report_error(RuntimeError("forces a new quorum"))
                manager.should_commit()
    assert len(secrets) == len(set(secrets)) == 2 and all(secrets)


def test_an_unknown_interface_in_gloo_socket_ifname_raises_a_config_error(monkeypatch):
    pytest.importorskip("torch")
    from procguard.adapters.torch import ProcessGroupGloo

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo,missing0")
    group = ProcessGroupGloo()
    with pytest.raises(ConfigError, match="missing0"):
        group.configure([group.handle()], 0, 1, LONG)
    group.shutdown()


RANK = """
import json, os, sys, psutil, torch
from datetime import timedelta
from procguard.adapters.torch import ProcessGroupGloo

rank, carried = int(sys.argv[1]), []
for case, (net, interface) in enumerate([(0, ""), (1, ""), (0, "net1")]):
    os.environ.update(GLOO_SOCKET_IFNAME=interface, PROCGUARD_PORT_RANGE=f"{2000 + case}-{2000 + case}")
    group = ProcessGroupGloo(host=f"10.9.{net}.{rank + 1}")
    print(flush=True), input()
    before = psutil.net_io_counters(pernic=True)
    group.configure([f"10.9.{net}.{each}:{2000 + case}" for each in (1, 2)], rank, 1, timedelta(seconds=60))
    group.allreduce([torch.ones(1 << 20)]).wait()
    after = psutil.net_io_counters(pernic=True)
    carried.append([name for name in after if after[name].bytes_recv - before[name].bytes_recv > 1 << 20])
print(json.dumps(carried), flush=True), input()
"""


@pytest.mark.slow
def test_gloo_allreduce_traffic_uses_only_the_selected_network_interface():
    """Two ranks run in network namespaces that are connected by two network interfaces.

    The process group's ``host`` address selects the interface, unless ``GLOO_SOCKET_IFNAME`` overrides it.
    """
    pytest.importorskip("torch")
    hosts = [f"procguard-{uuid.uuid4().hex[:8]}" for _ in range(2)]

    def ip(command, check=True):
        """Run the iproute2 ``ip`` command and return its exit code."""
        return subprocess.run(["ip", *command.split()], check=check, capture_output=True).returncode

    with ExitStack() as stack:
        for host in hosts:
            if os.geteuid() or not shutil.which("ip") or ip(f"netns add {host}", check=False):
                pytest.skip("network namespaces require root and iproute2")
            stack.callback(ip, f"netns delete {host}")
        for net in range(2):
            ip(f"-n {hosts[0]} link add net{net} type veth peer name net{net} netns {hosts[1]}")
            for rank, host in enumerate(hosts):
                ip(f"-n {host} address add 10.9.{net}.{rank + 1}/24 dev net{net}")
                ip(f"-n {host} link set net{net} up")
        ranks = []
        for rank, host in enumerate(hosts):
            command = ["ip", "netns", "exec", host, sys.executable, "-c", RANK, str(rank)]
            ranks.append(
                stack.enter_context(
                    subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
                )
            )
            stack.callback(ranks[-1].kill)
        # The ranks wait for a line on stdin before each of three all-reduces, and again before exiting.
        for _ in range(4):
            lines = [rank.stdout.readline() for rank in ranks]
            for rank in ranks:
                rank.stdin.write(b"\n")
    assert [json.loads(line) for line in lines] == [[["net0"], ["net1"], ["net1"]]] * 2
