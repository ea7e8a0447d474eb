"""ProcGuard's replacements for torchft's ``LighthouseServer`` and ``LighthouseClient``, over real sockets.

The lighthouse forms quorums. A quorum is the set of replicas (its members) that train together. A replica
requests one with ``client.quorum()``.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest

from procguard.adapters.torchft import LighthouseClient, LighthouseServer, Quorum, QuorumMember, Timestamp
from procguard.adapters.torchft import lighthouse_server as server_module
from procguard.admin.query import Observer
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import decode
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest
from tests.harness.leaks import Leaks
from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

SHORT = timedelta(milliseconds=50)
"""The timeout for calls that are expected to time out."""
LONG = timedelta(seconds=60)
"""The timeout for calls that are expected to succeed."""


@pytest.fixture
def lighthouse() -> Iterator[LighthouseServer]:
    server = LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    yield server
    server.shutdown()


@pytest.fixture
def client(lighthouse: LighthouseServer) -> LighthouseClient:
    return LighthouseClient(lighthouse.address(), connect_timeout=LONG)


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool


def names(quorum: Quorum) -> list[str]:
    return [member.replica_id for member in quorum.participants]


def test_the_returned_quorum_contains_every_field_that_the_replica_sent_in_its_request(
    client: LighthouseClient,
) -> None:
    before = time.time()
    quorum = client.quorum(
        "a",
        LONG,
        address="here",
        store_address="there:1/x",
        step=3,
        world_size=2,
        shrink_only=True,
        data={"k": [1, 2.5, None, {"deep": "é"}]},
    )
    assert quorum.participants == [
        QuorumMember("a", "here", "there:1/x", 3, 2, True, {"k": [1, 2.5, None, {"deep": "é"}]})
    ]
    assert type(quorum.quorum_id) is int and quorum.quorum_id > 0
    assert type(quorum.created) is Timestamp
    assert before - 1 <= quorum.created.seconds + quorum.created.nanos / 1e9 <= time.time() + 1


def test_fields_omitted_from_a_quorum_request_are_returned_as_empty_defaults(
    client: LighthouseClient,
) -> None:
    assert client.quorum(replica_id="a", timeout=LONG).participants == [
        QuorumMember("a", "", "", 0, 0, False, None)
    ]


def test_non_string_keys_in_the_data_of_a_quorum_request_are_returned_as_strings(
    client: LighthouseClient,
) -> None:
    assert client.quorum("a", LONG, data={1: 2}).participants[0].data == {"1": 2}


def test_the_quorum_id_stays_the_same_until_another_replica_joins(
    client: LighthouseClient, pool: ThreadPoolExecutor
) -> None:
    first = client.quorum("a", LONG)
    assert client.quorum("a", LONG).quorum_id == first.quorum_id
    client.heartbeat("b")  # after this heartbeat, the lighthouse waits for replica "b" to join
    both = repeat_until_answered(lambda: client.quorum("a", LONG), pool.submit(client.quorum, "b", LONG))
    assert both.quorum_id > first.quorum_id
    assert names(both) == ["a", "b"]


def test_a_quorum_request_times_out_with_an_error_that_says_too_few_replicas_are_ready(
    pool: ThreadPoolExecutor,
) -> None:
    server = LighthouseServer("127.0.0.1:0", 2, join_timeout_ms=50)
    try:
        client = LighthouseClient(server.address(), LONG)
        with pytest.raises(TimeoutError, match="too few replicas are ready, 1 of 2"):
            # Long enough to receive the lighthouse's status, which it sends every 0.5 s
            client.quorum("a", timedelta(seconds=1))
        # The lighthouse's timer started later than the client's, so it could still answer that request.
        until(lambda: not waiting_replicas(server), "the request has expired")
        other = pool.submit(client.quorum, "b", LONG)
        both = client.quorum("a", LONG)
        assert names(both) == ["a", "b"]
        assert both == other.result(60), "all members get identical fields, including ``created``"
    finally:
        server.shutdown()


def test_a_pending_quorum_call_does_not_block_a_heartbeat(pool: ThreadPoolExecutor) -> None:
    server = LighthouseServer("127.0.0.1:0", 2)
    try:
        client = LighthouseClient(server.address(), LONG)
        waiting = pool.submit(client.quorum, "a", LONG)
        while not client._member("a")._lock.locked():
            assert not waiting.done()
        client.heartbeat("a", timeout=SHORT)
        client.quorum("b", LONG)  # the second replica's request completes the quorum
        assert names(waiting.result(60)) == ["a", "b"]
    finally:
        server.shutdown()


def waiting_replicas(server: LighthouseServer) -> list[str]:
    """Return the replicas whose quorum requests are pending on the lighthouse."""
    port = int(server.address().rpartition(":")[2])
    with closing(Observer(ZmqMemberTransport("127.0.0.1", port))) as observer:
        snapshot = observer.request(SnapshotRequest(""), decode, LONG.total_seconds())
    assert isinstance(snapshot, Snapshot)
    return [member.replica_id for job in snapshot.jobs for member in job.members if member.waiting]


def test_a_quorum_requested_with_shrink_only_does_not_admit_a_waiting_replica_and_the_next_one_does(
    pool: ThreadPoolExecutor,
) -> None:
    server = LighthouseServer("127.0.0.1:0", 1, heartbeat_timeout_ms=60_000)
    try:
        client = LighthouseClient(server.address(), LONG)
        client.quorum("a", LONG)
        joining = pool.submit(client.quorum, "b", LONG)
        until(lambda: waiting_replicas(server) == ["b"], "the quorum request of b")
        assert names(client.quorum("a", LONG, shrink_only=True)) == ["a"]
        assert names(client.quorum("a", LONG)) == names(joining.result(60)) == ["a", "b"]
    finally:
        server.shutdown()


def repeat_until_answered(again: Callable[[], Quorum], waiting: Future[Quorum]) -> Quorum:
    """Call ``again`` until a quorum also answers the ``waiting`` request, and return that quorum."""
    while not waiting.done():
        again()
    return waiting.result()


def test_a_replica_that_stops_sending_heartbeats_is_left_out_of_the_quorum_and_can_rejoin() -> None:
    server = LighthouseServer("127.0.0.1:0", 1, join_timeout_ms=60_000, heartbeat_timeout_ms=200)
    try:
        client = LighthouseClient(server.address(), LONG)
        client.heartbeat("silent", timeout=LONG)
        assert names(client.quorum("a", LONG)) == ["a"]  # blocks until the other replica's heartbeat expires
        client.heartbeat("silent")  # the evicted replica resumes its heartbeats
        assert "silent" in names(client.quorum("silent", LONG))
    finally:
        server.shutdown()


def test_two_clients_with_the_same_replica_id_count_as_one_quorum_member(
    lighthouse: LighthouseServer,
) -> None:
    one, other = (LighthouseClient(lighthouse.address(), LONG) for _ in range(2))
    one.heartbeat("a")
    first = other.quorum("a", LONG)
    assert one.quorum("a", LONG).quorum_id == first.quorum_id
    assert names(other.quorum("a", LONG)) == ["a"]


def test_creating_a_client_raises_for_an_unreachable_or_malformed_lighthouse_address() -> None:
    port = reserve_ports()
    message = rf"no lighthouse answered at 127.+ within 0\.05 s: .* port {port} "
    with pytest.raises(RuntimeError, match=message):
        LighthouseClient(f"http://127.0.0.1:{port}", connect_timeout=SHORT)
    with pytest.raises(RuntimeError, match="'garbage::' is not an address"):
        LighthouseClient("garbage::", connect_timeout=SHORT)


def test_calls_time_out_after_the_lighthouse_shuts_down(
    lighthouse: LighthouseServer, client: LighthouseClient
) -> None:
    client.heartbeat("a")
    lighthouse.shutdown()
    lighthouse.shutdown()
    with pytest.raises(TimeoutError, match="no quorum within"):
        client.quorum("a", SHORT)
    with pytest.raises(TimeoutError, match="no lighthouse answered"):
        client.heartbeat("b", SHORT)


@pytest.mark.parametrize(
    ("invalid_arguments", "message"),
    [
        ({"step": -1}, "step is -1"),
        ({"world_size": "2"}, "world_size is '2'"),
        ({"address": "x" * 5000}, "address is"),
        ({"store_address": 7}, "store_address is"),
        ({"data": {"k": object()}}, "data cannot be sent"),
        ({"replica_id": ""}, "is not a valid name"),
    ],
)
def test_a_quorum_request_with_an_invalid_argument_raises_runtime_error(
    client: LighthouseClient, invalid_arguments: dict[str, Any], message: str
) -> None:
    arguments: dict[str, Any] = {"replica_id": "a", "timeout": LONG, **invalid_arguments}
    with pytest.raises(RuntimeError, match=message):
        client.quorum(**arguments)


def test_a_quorum_request_raises_type_error_if_the_timeout_is_not_a_timedelta(
    client: LighthouseClient,
) -> None:
    with pytest.raises(TypeError, match="timeout is 5"):
        client.quorum("a", 5)  # type: ignore[arg-type]


def test_a_server_bound_to_all_interfaces_logs_one_warning_and_accepts_clients(
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = LighthouseServer("[::]:0", 1)
    (record,) = [r for r in caplog.records if r.name == server_module.__name__]
    assert record.levelno == logging.WARNING
    assert "LighthouseServer(bind='[::]:0')" in record.getMessage()
    LighthouseClient(server.address(), LONG).heartbeat("a")
    server.shutdown()


def test_binding_to_loopback_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    # Created here because caplog.records omits logs from fixture setup
    server = LighthouseServer("127.0.0.1:0", 1)
    server.shutdown()
    assert not [r for r in caplog.records if r.name == server_module.__name__]
    assert server.address().startswith("http://127.0.0.1:")


def test_invalid_server_arguments_are_rejected(lighthouse: LighthouseServer) -> None:
    with pytest.raises(RuntimeError, match="bind is 'nonsense'"):
        LighthouseServer("nonsense", 1)
    with pytest.raises(RuntimeError, match="in use"):
        LighthouseServer(lighthouse.address().removeprefix("http://"), 1)
    for invalid_arguments in ({"min_replicas": 0}, {"join_timeout_ms": 0}, {"heartbeat_timeout_ms": "5"}):
        arguments: dict[str, Any] = {"bind": "127.0.0.1:0", "min_replicas": 1, **invalid_arguments}
        with pytest.raises(RuntimeError, match=f"{next(iter(invalid_arguments))} is"):
            LighthouseServer(**arguments)


def test_a_garbage_collected_server_stops_its_thread_and_closes_its_file_descriptors() -> None:
    def threads() -> int:
        return len([t for t in leaks.threads() if t.name == "procguard-lighthouse"])

    leaks = Leaks()
    server = LighthouseServer("127.0.0.1:0", 1, quorum_tick_ms=10)
    assert threads() == 1
    assert leaks.descriptors()
    del server
    assert threads() == 0
    assert not leaks.descriptors()
