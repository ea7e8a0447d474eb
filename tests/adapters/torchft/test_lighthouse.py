"""torchft's ``LighthouseServer`` and ``LighthouseClient`` as their callers see them, over real sockets."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from procguard.adapters.torchft import LighthouseClient, LighthouseServer, Quorum, QuorumMember, Timestamp
from procguard.adapters.torchft import lighthouse_server as server_module
from tests.lighthouse.running import closed_port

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


def test_a_quorum_contains_all_fields_that_a_member_sent(client: LighthouseClient) -> None:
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


def test_omitted_member_fields_are_empty(client: LighthouseClient) -> None:
    assert client.quorum(replica_id="a", timeout=LONG).participants == [
        QuorumMember("a", "", "", 0, 0, False, None)
    ]


def test_non_string_data_keys_become_strings(client: LighthouseClient) -> None:
    assert client.quorum("a", LONG, data={1: 2}).participants[0].data == {"1": 2}


def test_the_id_of_a_quorum_stays_until_its_members_change(
    client: LighthouseClient, pool: ThreadPoolExecutor
) -> None:
    first = client.quorum("a", LONG)
    assert client.quorum("a", LONG).quorum_id == first.quorum_id
    client.heartbeat("b")  # quorums now wait for b as long as it is alive
    both = answered(lambda: client.quorum("a", LONG), pool.submit(client.quorum, "b", LONG))
    assert both.quorum_id > first.quorum_id
    assert names(both) == ["a", "b"]


def test_a_quorum_call_with_too_few_replicas_times_out_and_gives_the_reason(pool: ThreadPoolExecutor) -> None:
    server = LighthouseServer("127.0.0.1:0", 2, join_timeout_ms=50)
    try:
        client = LighthouseClient(server.address(), LONG)
        with pytest.raises(TimeoutError, match="too few replicas are ready, 1 of 2"):
            client.quorum("a", timedelta(seconds=1))  # the reason is reported twice per second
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
        client.quorum("b", LONG)  # the pending call is waiting for this replica
        assert names(waiting.result(60)) == ["a", "b"]
    finally:
        server.shutdown()


def test_shrink_only_excludes_a_joining_replica(client: LighthouseClient, pool: ThreadPoolExecutor) -> None:
    client.quorum("a", LONG)
    joining = pool.submit(client.quorum, "b", LONG)
    assert names(client.quorum("a", LONG, shrink_only=True)) == ["a"]
    assert names(answered(lambda: client.quorum("a", LONG), joining)) == ["a", "b"]


def answered(again: Callable[[], Quorum], waiting: Future[Quorum]) -> Quorum:
    """Call ``again`` until a quorum also answers the ``waiting`` request, and return that quorum."""
    while not waiting.done():
        again()
    return waiting.result()


def test_a_silent_member_is_evicted_and_a_heartbeat_readmits_it() -> None:
    server = LighthouseServer("127.0.0.1:0", 1, join_timeout_ms=60_000, heartbeat_timeout_ms=200)
    try:
        client = LighthouseClient(server.address(), LONG)
        client.heartbeat("silent", timeout=LONG)
        assert names(client.quorum("a", LONG)) == ["a"]  # returns after the heartbeat timeout
        client.heartbeat("silent")  # the member rejoins
        assert "silent" in names(client.quorum("silent", LONG))
    finally:
        server.shutdown()


def test_clients_with_the_same_replica_id_are_one_member(lighthouse: LighthouseServer) -> None:
    one, other = (LighthouseClient(lighthouse.address(), LONG) for _ in range(2))
    one.heartbeat("a")
    first = other.quorum("a", LONG)
    assert one.quorum("a", LONG).quorum_id == first.quorum_id
    assert names(other.quorum("a", LONG)) == ["a"]


def test_an_unreachable_or_invalid_address_is_rejected() -> None:
    with closed_port() as port:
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
    ("wrong", "message"),
    [
        ({"step": -1}, "step is -1"),
        ({"world_size": "2"}, "world_size is '2'"),
        ({"address": "x" * 5000}, "address is"),
        ({"store_address": 7}, "store_address is"),
        ({"data": {"k": object()}}, "data cannot be sent"),
        ({"replica_id": ""}, "is not a valid name"),
    ],
)
def test_invalid_arguments_are_rejected(
    client: LighthouseClient, wrong: dict[str, Any], message: str
) -> None:
    arguments: dict[str, Any] = {"replica_id": "a", "timeout": LONG, **wrong}
    with pytest.raises(RuntimeError, match=message):
        client.quorum(**arguments)


def test_a_timeout_must_be_a_timedelta(client: LighthouseClient) -> None:
    with pytest.raises(TypeError, match="timeout is 5"):
        client.quorum("a", 5)  # type: ignore[arg-type]


def test_binding_to_all_interfaces_works_and_warns_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = LighthouseServer("[::]:0", 1)
    (record,) = [r for r in caplog.records if r.name == server_module.__name__]
    assert record.levelno == logging.WARNING
    assert "LighthouseServer(bind='[::]:0')" in record.getMessage()
    LighthouseClient(server.address(), LONG).heartbeat("a")
    server.shutdown()


def test_binding_to_loopback_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    server = LighthouseServer("127.0.0.1:0", 1)  # not the fixture, whose logs caplog.records would omit
    server.shutdown()
    assert not [r for r in caplog.records if r.name == server_module.__name__]
    assert server.address().startswith("http://127.0.0.1:")


def test_invalid_server_arguments_are_rejected(lighthouse: LighthouseServer) -> None:
    with pytest.raises(RuntimeError, match="bind is 'nonsense'"):
        LighthouseServer("nonsense", 1)
    with pytest.raises(RuntimeError, match="in use"):
        LighthouseServer(lighthouse.address().removeprefix("http://"), 1)
    for wrong in ({"min_replicas": 0}, {"join_timeout_ms": 0}, {"heartbeat_timeout_ms": "5"}):
        arguments: dict[str, Any] = {"bind": "127.0.0.1:0", "min_replicas": 1, **wrong}
        with pytest.raises(RuntimeError, match=f"{next(iter(wrong))} is"):
            LighthouseServer(**arguments)


def test_an_unreferenced_server_shuts_down() -> None:
    def threads() -> int:
        return len([t for t in threading.enumerate() if t.name == "procguard-lighthouse"])

    before, files = threads(), len(os.listdir("/proc/self/fd"))
    server = LighthouseServer("127.0.0.1:0", 1, quorum_tick_ms=10)
    assert threads() == before + 1
    del server
    assert threads() == before
    assert len(os.listdir("/proc/self/fd")) <= files
