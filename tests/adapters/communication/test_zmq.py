"""Addresses and error handling of ``ZMQCommunicationAdapter``.

ProcGuard's process supervisor uses this adapter to send commands to its workers and to receive their
heartbeats. The transport is the adapter's ZeroMQ socket.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from procguard.adapters import ZMQCommunicationAdapter
from procguard.client import Heart
from procguard.errors import UsageError
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.guard_messages import GUARD, Answer, GuardMessage
from procguard.wire.messages import Rejected
from tests.client.fakes import hello
from tests.harness.waiting import DEADLINE_S, until


@pytest.fixture
def adapter() -> Iterator[ZMQCommunicationAdapter]:
    with closing(ZMQCommunicationAdapter(port_base=0, timeout=20_000, heartbeat_interval_s=0.02)) as opened:
        opened.initialize()
        yield opened


def connect_to(adapter: ZMQCommunicationAdapter) -> closing[ZmqMemberTransport]:
    host, _, port = adapter.address.rpartition(":")
    return closing(ZmqMemberTransport(host, int(port)))


def receive_from(connection: ZmqMemberTransport) -> GuardMessage:
    connection.wait(DEADLINE_S)
    [frame] = connection.receive(1)
    return GUARD.decode(frame)


def test_initializing_on_a_port_that_is_in_use_raises_an_error_that_suggests_another_port(
    adapter: ZMQCommunicationAdapter,
) -> None:
    """The error names the configuration section and its ``port_base`` option."""
    port = int(adapter.address.rpartition(":")[2])
    with pytest.raises(
        UsageError, match=rf"communication\.adapter_config: .*port_base {port}.*another port_base"
    ):
        ZMQCommunicationAdapter(port_base=port).initialize()


def test_workers_are_given_a_loopback_address_when_the_adapter_binds_to_all_interfaces() -> None:
    for host, seen in (
        ("0.0.0.0", "127.0.0.1"),
        ("::1", "[::1]"),
        ("::", "[::1]"),
        ("127.0.0.1", "127.0.0.1"),
    ):
        try:
            with ZMQCommunicationAdapter(host, 0) as adapter:
                assert adapter.environment("a")["PROCGUARD_GUARD"].rpartition(":")[0] == seen
        except UsageError:
            assert ":" in host, "only IPv6 may be missing here"


def test_malformed_messages_are_logged_and_dropped_and_later_messages_are_still_handled(
    adapter: ZMQCommunicationAdapter, caplog: pytest.LogCaptureFixture
) -> None:
    with connect_to(adapter) as connection:
        for frame in (b"", b"\xc1", b"GET / HTTP/1.1", bytes(1000)):
            connection.send(frame)
        connection.send(GUARD.encode(hello("stranger", job_id="guard")))
        assert isinstance(receive_from(connection), Rejected)
    assert "a frame was dropped" in caplog.text


def test_a_reply_that_matches_no_request_is_ignored_and_the_worker_can_still_connect(
    adapter: ZMQCommunicationAdapter,
) -> None:
    adapter.register_worker("a")
    with connect_to(adapter) as connection:
        connection.send(GUARD.encode(Answer(bytes(16), 1, True, b"not JSON", "")))
        connection.send(GUARD.encode(hello("a", job_id="guard")))
        receive_from(connection)
    assert adapter.connected_workers() == ["a"]


def test_a_request_times_out_if_a_connected_worker_never_replies(adapter: ZMQCommunicationAdapter) -> None:
    adapter.register_worker("a")
    with connect_to(adapter) as connection:
        connection.send(GUARD.encode(hello("a", job_id="guard")))
        receive_from(connection)
        answer = adapter.request("a", "save", timeout_s=0.05)
    assert (answer.ok, answer.error) == (False, "worker 'a' did not answer within 0.05 s")


def test_a_request_to_a_worker_that_has_disconnected_returns_an_error(
    adapter: ZMQCommunicationAdapter,
) -> None:
    adapter.register_worker("a")
    with connect_to(adapter) as connection:
        connection.send(GUARD.encode(hello("a", job_id="guard")))
        receive_from(connection)
    gone = "worker 'a' is no longer connected"
    until(lambda: adapter.request("a", "save", timeout_s=0.05).error == gone)


def test_a_request_to_a_registered_worker_that_never_connected_returns_an_error(
    adapter: ZMQCommunicationAdapter,
) -> None:
    adapter.register_worker("a")
    assert "has not connected" in adapter.request("a", "save").error


def test_close_fails_pending_requests(adapter: ZMQCommunicationAdapter) -> None:
    adapter.register_worker("a")
    begun, release = threading.Event(), threading.Event()

    def blocking_handler(command, arguments):
        begun.set()
        release.wait(DEADLINE_S)

    answers = []
    with Heart(blocking_handler, environ=adapter.environment("a")) as heart:
        until(lambda: heart.connected)
        asking = threading.Thread(target=lambda: answers.append(adapter.request("a", "save")))
        asking.start()
        begun.wait(DEADLINE_S)
        adapter.close()
        asking.join(DEADLINE_S)
        release.set()
    assert [answer.error for answer in answers] == ["the adapter was closed while the command was pending"]


def test_oversized_arguments_raise_a_usage_error(adapter: ZMQCommunicationAdapter) -> None:
    with pytest.raises(UsageError, match="limit: 65536"):
        adapter.request("a", "save", {"x": "y" * 70_000})


@pytest.mark.parametrize("worker_id", ["", "x" * 256, None])
def test_an_invalid_worker_id_is_rejected(adapter: ZMQCommunicationAdapter, worker_id: str) -> None:
    with pytest.raises(UsageError, match="invalid worker_id"):
        adapter.register_worker(worker_id)


# --- a transport that breaks


class BreakableTransport(ZmqLighthouseTransport):
    """The real transport, except that ``wait`` raises an error once ``broken`` is set."""

    broken = False

    def wait(self, timeout_s: float) -> None:
        super().wait(timeout_s)
        if self.broken:
            raise OSError("broken")


class BreakableAdapter:
    """An adapter whose transport can be broken. Worker a has connected, and worker b has not."""

    def __init__(self) -> None:
        self.opened: list[BreakableTransport] = []
        self.adapter = ZMQCommunicationAdapter(port_base=0, timeout=20_000, open_transport=self._open)
        self.beats: list[str] = []
        self.adapter.set_heartbeat_callback(self.beats.append)
        self.adapter.initialize()
        for worker_id in ("a", "b"):
            self.adapter.register_worker(worker_id)
        self.connect("a")

    def connect(self, worker_id: str) -> None:
        with connect_to(self.adapter) as connection:
            connection.send(GUARD.encode(hello(worker_id, job_id="guard", token=worker_id.encode() * 16)))
            receive_from(connection)

    def _open(self, host: str, port: int) -> BreakableTransport:
        self.opened.append(BreakableTransport(host, port))
        return self.opened[-1]

    def break_transport(self) -> None:
        self.opened[-1].broken = True
        self.opened[-1].wake()
        until(lambda: not self.adapter.connected_workers())


@pytest.fixture
def breakable(monkeypatch: pytest.MonkeyPatch) -> Iterator[BreakableAdapter]:
    """Yield an adapter whose transport can be broken, and check that its thread exits on close."""
    monkeypatch.setattr("procguard.guard.communication.zmq.WAIT_S_MAX", 0.01)
    made = BreakableAdapter()
    yield made
    made.adapter.close()
    assert not [each for each in threading.enumerate() if each.name == "procguard-workers"]


def test_workers_do_not_hit_the_supervisors_heartbeat_timeout_after_the_transport_fails(
    breakable: BreakableAdapter,
) -> None:
    timeout_s = 0.5
    failed: list[str] = []
    monitor = ProcessMonitor(heartbeat_timeout=timeout_s, zombie_detection=False)
    monitor.set_failure_callback(failed.extend)
    monitor.register_worker("a", {"pid": os.getpid()})
    breakable.adapter.set_heartbeat_callback(monitor.heartbeat)
    monitor.heartbeat("a")
    monitor.start()
    try:
        breakable.break_transport()
        end = time.monotonic() + 2 * timeout_s
        until(lambda: failed or time.monotonic() > end)
        assert failed == []
    finally:
        monitor.stop()


def test_after_the_transport_fails_the_adapter_generates_heartbeats_for_workers_that_connected(
    breakable: BreakableAdapter,
) -> None:
    """A worker that never connected gets none, and no heartbeat is reported after the adapter is closed."""
    breakable.break_transport()
    before = len(breakable.beats)
    until(lambda: len(breakable.beats) >= before + 5)
    assert set(breakable.beats) == {"a"}
    breakable.adapter.close()
    last = len(breakable.beats)
    assert breakable.adapter.send_heartbeat("a") is False
    assert len(breakable.beats) == last


def test_after_the_transport_fails_a_worker_that_is_registered_again_gets_no_more_generated_heartbeats(
    breakable: BreakableAdapter,
) -> None:
    """The supervisor registers a worker again on restart. The heartbeats of worker b serve as the clock."""
    breakable.connect("b")
    breakable.break_transport()
    breakable.beats.clear()
    until(lambda: breakable.beats.count("a") >= 2)
    breakable.adapter.register_worker("a")
    breakable.beats.clear()
    until(lambda: breakable.beats.count("b") >= 3)
    # The round of heartbeats that was in progress may still include a, and ends with b.
    assert "a" not in breakable.beats[breakable.beats.index("b") :]


def test_after_the_transport_fails_requests_return_an_error_and_initialize_restores_connections(
    breakable: BreakableAdapter,
) -> None:
    breakable.break_transport()
    assert "the connection to the workers was lost" in breakable.adapter.request("a", "save").error
    assert breakable.adapter.environment("a")["PROCGUARD_WORKER_ID"] == "a"
    assert breakable.adapter.send_heartbeat("b") is True
    breakable.adapter.initialize()
    with connect_to(breakable.adapter) as connection:
        connection.send(GUARD.encode(hello("b", job_id="guard")))
        receive_from(connection)
    assert breakable.adapter.connected_workers() == ["b"]
