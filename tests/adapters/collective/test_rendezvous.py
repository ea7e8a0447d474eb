"""How the ranks of a ``RingProcessGroup`` connect to each other over TCP to form a ring.

In ``configure``, each rank connects to the next rank and sends a greeting message that identifies itself and
its quorum. A quorum is a set of replicas that train together, identified by an increasing ID.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator
from concurrent.futures import wait
from datetime import timedelta
from typing import Any

import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.adapters.collective import rendezvous as collective_rendezvous
from procguard.adapters.collective.links import Kind, QuorumConfig, greet
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, UsageError
from tests.adapters.ranks import LONG, assert_works
from tests.adapters.ring_ranks import Ranks, connect_to, error_of, is_closed_by_peer, port_of
from tests.harness.waiting import DEADLINE_S


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with Ranks() as ranks:
        yield ranks


def test_ranks_that_configure_early_wait_for_the_other_ranks(ranks: Ranks) -> None:
    groups = ranks.connected(3)
    handles = [group.handle() for group in groups]
    early = [ranks.start(groups[rank].configure, handles, rank, 2, LONG) for rank in range(2)]
    assert not wait(early, 0.02).done
    assert groups[2].errored() is None
    groups[2].configure(handles, 2, 2, LONG)
    assert [future.result(DEADLINE_S) for future in early] == [None, None]
    assert_works(ranks, groups)


def test_a_rank_that_connects_with_an_outdated_quorum_id_is_rejected_and_the_ring_keeps_working(
    ranks: Ranks,
) -> None:
    groups = ranks.connected(2, quorum_id=6)
    (late,) = ranks.add(1)
    with pytest.raises(CollectiveError, match=r"quorum 0.5: rank 0 .* refused"):
        late.configure([groups[0].handle(), late.handle()], 1, 5, LONG)
    assert_works(ranks, groups)


def test_configure_times_out_with_an_error_that_names_the_missing_neighbor_ranks(ranks: Ranks) -> None:
    groups = ranks.add(3)
    handles = [group.handle() for group in groups]
    with pytest.raises(CollectiveTimeout) as caught:
        groups[0].configure(handles, 0, 1, timedelta(milliseconds=50))
    assert f"rank 1 ({handles[1]}) to answer" in str(caught.value)
    assert f"rank 2 ({handles[2]}) to connect" in str(caught.value)
    assert isinstance(groups[0].errored(), CollectiveTimeout)


def test_configure_fails_if_a_peer_refuses_connections(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collective_rendezvous, "REFUSED_GRACE_S", 0.1)
    groups = ranks.add(2)
    groups[1].shutdown()
    with pytest.raises(CollectiveError, match=r"rank 1 .* refuses connections"):
        groups[0].configure([group.handle() for group in groups], 0, 1, LONG)


def test_aborting_one_ranks_configure_also_fails_the_configure_of_the_rank_connecting_to_it(
    ranks: Ranks,
) -> None:
    groups = ranks.add(3)
    handles = [group.handle() for group in groups]
    blocked = [ranks.start(groups[rank].configure, handles, rank, 1, LONG) for rank in (0, 1)]
    groups[1].abort(1)  # ranks 0 and 1 are blocked, because rank 2 never calls configure
    assert isinstance(error_of(blocked[1]), CollectiveAborted)
    assert f"rank 1 ({handles[1]})" in str(error_of(blocked[0]))


def test_configure_fails_with_a_clear_error_if_an_unrelated_server_answers_on_the_peers_port(
    ranks: Ranks,
) -> None:
    (group,) = ranks.add(1)
    with socket.create_server(("127.0.0.1", 0)) as server:
        handle = f"127.0.0.1:{server.getsockname()[1]}"
        blocked = ranks.start(group.configure, [group.handle(), handle], 0, 1, LONG)
        connection, _ = server.accept()
        with connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            assert f"rank 1 ({handle}) is not a ProcGuard process group" in str(error_of(blocked))


def test_a_rank_that_connects_too_early_reconnects_after_its_connection_is_dropped(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 connects before rank 1 calls ``configure``. Rank 1 drops it, but the ring still forms."""
    monkeypatch.setattr(collective_rendezvous, "DEFERRED_REPLY_TIMEOUT_S", 0.001)
    groups = ranks.add(2)
    handles = [group.handle() for group in groups]
    early = ranks.start(groups[0].configure, handles, 0, 1, LONG)
    assert not wait([early], 0.05).done
    groups[1].configure(handles, 1, 1, LONG)
    early.result(DEADLINE_S)
    assert_works(ranks, groups)


def test_the_ring_forms_and_works_despite_clients_that_send_garbage_or_nothing_to_its_ports(
    ranks: Ranks,
) -> None:
    groups = ranks.add(3)
    config = QuorumConfig(2, 1, tuple(group.handle() for group in groups))
    silent, noisy = [], []
    for group in groups:
        connect_to(group.handle()).close()
        silent += [connect_to(group.handle()) for _ in range(5)]
        silent += [connect_to(group.handle(), b"PGRING\r\n\0")]  # an incomplete greeting
        noisy += [connect_to(group.handle(), b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 100)]
        noisy += [connect_to(group.handle(), os.urandom(4096))]
        noisy += [connect_to(group.handle(), b"PGRING\r\n" + bytes(20))]
    for group in groups[:2]:  # these clients pose as rank 1, which should connect only to rank 2
        noisy.append(connect_to(group.handle()))
        greet(noisy[-1], Kind.HELLO, config)
    ranks.configure(groups, 2)
    assert_works(ranks, groups)
    assert all(is_closed_by_peer(client) for client in noisy)
    assert_works(ranks, groups)
    for client in silent + noisy:
        client.close()


def test_configure_succeeds_when_idle_clients_exceed_the_connection_limit(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collective_rendezvous, "GREETING_TIMEOUT_S", DEADLINE_S * 10)
    groups = ranks.connected(2)
    handle = groups[0].handle()
    silent = [connect_to(handle) for _ in range(collective_rendezvous.CONNECTION_COUNT_MAX + 20)]
    ranks.configure(groups, 2)
    assert is_closed_by_peer(silent[0])  # the oldest idle connection was closed to make room
    assert_works(ranks, groups)
    for client in silent:
        client.close()


def test_connections_that_send_an_incomplete_or_invalid_greeting_are_closed(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collective_rendezvous, "GREETING_TIMEOUT_S", 0.02)
    (group,) = ranks.add(1)
    with connect_to(group.handle(), b"PGRING") as silent, connect_to(group.handle(), b"GET /") as browser:
        assert is_closed_by_peer(browser)
        assert is_closed_by_peer(silent)


def test_accept_retries_when_out_of_file_descriptors(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collective_rendezvous, "ACCEPT_PAUSE_S", 0.01)
    accept, failures = socket.socket.accept, iter([errno.EMFILE] * 5)

    def flaky_accept(listener: socket.socket) -> tuple[socket.socket, Any]:
        for code in failures:
            raise OSError(code, os.strerror(code))
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", flaky_accept)
    groups = ranks.connected(2)
    assert next(failures, None) is None
    assert_works(ranks, groups)


@pytest.mark.parametrize("host", ["localhost", "::1"])
def test_a_ring_forms_over_host_names_and_ipv6(ranks: Ranks, host: str) -> None:
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if host == "::1" else socket.AF_INET).close()
    except OSError:
        pytest.skip(f"no {host} here")
    groups = ranks.add(2)
    for group in groups:
        group.advertise(host)
    ranks.configure(groups, 1)
    assert_works(ranks, groups)


def test_a_ring_forms_without_ipv6(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    assert_works(ranks, ranks.connected(2))


def test_creating_a_group_on_a_port_that_is_in_use_raises_a_usage_error(ranks: Ranks) -> None:
    (group,) = ranks.add(1)
    port = port_of(group.handle())
    with pytest.raises(UsageError, match=f"port {port}"):
        RingProcessGroup(port=port)
