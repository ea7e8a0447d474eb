"""``HTTPTransport`` sends a training state from a source replica to a receiver over real sockets.

The source serves a state from ``send_checkpoint()`` until ``disallow_checkpoint()``, and the receiver fetches
it with ``recv_checkpoint()``. Each call of ``metadata()`` starts a new round (one per quorum request) and
returns a new URL that contains a secret token.
"""

from __future__ import annotations

import contextlib
import http.client
import logging
import os
import select
import signal
import socket
import threading
import tracemalloc
import urllib.parse
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

from procguard.client.healing import server as checkpoint_source
from procguard.client.healing.server import STEP_HEADER, WAIT_HEADER
from procguard.client.healing.stream import SEND_CHUNK_BYTES, encode
from procguard.client.healing.transport import CheckpointTransport, HTTPTransport
from procguard.errors import CheckpointError, UnsupportedState, UsageError
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S, until

LONG = timedelta(seconds=60)  # expires only if something is broken
SHORT = timedelta(seconds=0.3)  # for tests of timeouts

STATE = {"w": np.arange(1000, dtype=np.float32), "step": 7, "lr": 0.5}
BODY = b"".join(encode(STATE).parts())
# Exceeds the kernel's socket buffers, so the sender blocks if the receiver does not read.
LARGE = {"w": np.zeros(48 << 20, np.uint8)}


@pytest.fixture
def make_transport() -> Iterator[Callable[..., HTTPTransport]]:
    """Yield a factory for transports that are shut down after the test."""
    with contextlib.ExitStack() as stack:

        def make(timeout: timedelta = LONG, host: str | None = "127.0.0.1", port: int = 0) -> HTTPTransport:
            made = HTTPTransport(timeout, host, port)
            stack.callback(made.shutdown, wait=False)
            return made

        yield make


@pytest.fixture
def source(make_transport: Callable[..., HTTPTransport]) -> HTTPTransport:
    return make_transport()


@pytest.fixture
def receiver_transport(make_transport: Callable[..., HTTPTransport]) -> HTTPTransport:
    """Return the transport of the replica that receives the state."""
    return make_transport()


@pytest.fixture
def in_thread() -> Iterator[Callable[..., Future[Any]]]:
    """Yield a function that runs a callable in another thread."""
    with ThreadPoolExecutor(max_workers=16) as pool:
        yield pool.submit


def token_of(url: str) -> str:
    return url.rpartition("/")[2]


def refusal(url: str, step: int, wait_s: float) -> tuple[int, str]:
    """Request a checkpoint, and return the status code and body of the response."""
    with SlowReceiver(url, step, wait_s) as receiver:
        response = receiver.begin()
        return response.status, response.read().decode()


def connected(url: str) -> socket.socket:
    parts = urllib.parse.urlsplit(url)
    return socket.create_connection((parts.hostname, parts.port), DEADLINE_S)


class SlowReceiver:
    """A client that requests a checkpoint and reads it only when the test does."""

    def __init__(self, url: str, step: int, wait_s: float = DEADLINE_S) -> None:
        self.socket = connected(url)
        path = urllib.parse.urlsplit(url).path
        request = (
            f"GET {path} HTTP/1.1\r\nHost: x\r\n{STEP_HEADER}: {step}\r\n{WAIT_HEADER}: {wait_s}\r\n\r\n"
        )
        self.socket.sendall(request.encode())

    def begin(self) -> http.client.HTTPResponse:
        """Wait for the response headers, which mark the start of the transfer."""
        response = http.client.HTTPResponse(self.socket)
        response.begin()
        return response

    def __enter__(self) -> SlowReceiver:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()


@dataclass
class FakeSource:
    """A source that answers one request with fixed bytes, then stays silent or closes the connection."""

    answer: bytes
    closes: bool = False

    def __enter__(self) -> FakeSource:
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listening.getsockname()[1]}/checkpoint/secret"
        self.requested = threading.Event()
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()
        return self

    def _serve(self) -> None:
        connection, _ = self._listening.accept()
        with connection:
            self.request = connection.recv(4096)
            connection.sendall(self.answer)
            self.requested.set()
            if not self.closes:
                self._done.wait(DEADLINE_S)

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join(DEADLINE_S)
        self._listening.close()


def answer(body: bytes, length: int | None = None) -> bytes:
    """Return an HTTP 200 response with ``body``. ``length`` overrides its Content-Length."""
    declared = len(body) if length is None else length
    return f"HTTP/1.1 200 OK\r\nContent-Length: {declared}\r\n\r\n".encode() + body


def assert_equal(received: Any, sent: dict[str, Any]) -> None:
    assert received.keys() == sent.keys()
    for key, value in sent.items():
        assert np.array_equal(received[key], value)


# --- successful transfers ---


def test_a_receiver_gets_an_equal_and_independent_copy_of_the_state(
    source: CheckpointTransport, receiver_transport: CheckpointTransport
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    received = receiver_transport.recv_checkpoint(0, url, 7, LONG)
    assert_equal(received, STATE)
    received["w"][:] = 0  # modifying the received array must not change the source's state
    assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)


def test_a_large_state_is_fetched_by_several_receivers_concurrently(
    source: HTTPTransport, make_transport: Callable[..., HTTPTransport], in_thread: Callable[..., Future[Any]]
) -> None:
    state = {"w": np.random.default_rng(1).integers(0, 255, 20 << 20, np.uint8), "small": [np.ones(3)] * 50}
    url = source.metadata()
    source.send_checkpoint([1, 2], 7, state, LONG)
    count = checkpoint_source.TRANSFER_COUNT_MAX + 2  # more receivers than the source serves concurrently
    fetches = [in_thread(make_transport().recv_checkpoint, 0, url, 7, LONG) for _ in range(count)]
    for fetch in fetches:
        assert np.array_equal(fetch.result(DEADLINE_S)["w"], state["w"])


def test_a_fetch_that_starts_before_send_checkpoint_waits_and_then_succeeds(
    source: HTTPTransport, in_thread: Callable[..., Future[Any]], receiver_transport: HTTPTransport
) -> None:
    url = source.metadata()
    early = in_thread(receiver_transport.recv_checkpoint, 0, url, 7, LONG)
    until(lambda: source._source._server.connections or early.done())
    assert not early.done()
    source.send_checkpoint([1], 7, STATE, LONG)
    assert_equal(early.result(DEADLINE_S), STATE)


def test_the_url_of_the_previous_round_is_still_served_but_older_ones_are_rejected(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    urls = [source.metadata() for _ in range(3)]
    assert len({token_of(url) for url in urls}) == 3
    source.send_checkpoint([1], 7, STATE, LONG)
    for url in urls[1:]:
        assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)
    with pytest.raises(CheckpointError, match="403"):
        receiver_transport.recv_checkpoint(0, urls[0], 7, LONG)


def test_the_source_serves_the_state_of_the_latest_send_checkpoint_call(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    source.send_checkpoint([1], 7, STATE, LONG)
    source.disallow_checkpoint()
    url = source.metadata()
    source.send_checkpoint([1], 8, {"new": 1}, LONG)
    assert receiver_transport.recv_checkpoint(0, url, 8, LONG) == {"new": 1}


def test_the_url_host_is_the_host_argument_else_the_advertised_address_else_the_machine_name(
    make_transport: Callable[..., HTTPTransport],
) -> None:
    unknown = make_transport(host=None)
    assert urllib.parse.urlsplit(unknown.metadata()).hostname == socket.gethostname().lower()
    unknown.advertise("10.1.2.3")
    assert urllib.parse.urlsplit(unknown.metadata()).hostname == "10.1.2.3"
    unknown.advertise("fe80::1")
    assert "//[fe80::1]:" in unknown.metadata()
    explicit = make_transport(host="trainer-0.example")
    explicit.advertise("10.1.2.3")
    assert urllib.parse.urlsplit(explicit.metadata()).hostname == "trainer-0.example"


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.skipif(not has_ipv6(), reason="no IPv6 on this machine")
def test_a_state_is_fetched_over_ipv6(
    make_transport: Callable[..., HTTPTransport], receiver_transport: HTTPTransport
) -> None:
    source = make_transport(host="::1")
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)


# --- rejected requests ---


def test_a_request_with_a_wrong_token_is_rejected(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    place = url.removesuffix(token_of(url))
    for token in ("", "guess", token_of(url)[:-1], token_of(url) + "x", "%00", "a/b"):
        with pytest.raises(CheckpointError, match="403"):
            receiver_transport.recv_checkpoint(0, place + token, 7, LONG)


def test_a_request_for_the_wrong_step_is_rejected_and_names_both_steps(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    with pytest.raises(CheckpointError, match=r"409.*serves step 7, not step 6"):
        receiver_transport.recv_checkpoint(0, url, 6, LONG)


def test_a_source_without_a_state_returns_503_after_the_wait_time_given_in_the_request(
    source: HTTPTransport,
) -> None:
    message = "the source had no state to serve within 0.05 s"
    assert refusal(source.metadata(), 7, wait_s=0.05) == (503, message)


def test_the_receiver_asks_the_source_to_wait_for_less_time_than_its_own_timeout(
    receiver_transport: HTTPTransport,
) -> None:
    """A request header specifies how long the source may wait for a state to become available."""
    with FakeSource(b"", closes=True) as fake:
        with pytest.raises(CheckpointError):
            receiver_transport.recv_checkpoint(0, fake.url, 7, LONG)
        assert b"ProcGuard-Step: 7\r\nProcGuard-Wait: 54.000\r\n" in fake.request


def test_a_fetch_error_names_the_step_rank_and_address_but_not_the_token(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    with pytest.raises(CheckpointError) as caught:
        receiver_transport.recv_checkpoint(3, url, 6, LONG)
    port = urllib.parse.urlsplit(url).port
    assert f"cannot fetch step 6 from replica rank 3 at http://127.0.0.1:{port}: 409" in str(caught.value)
    assert "(tried 127.0.0.1; received 0 bytes)" in str(caught.value)
    assert token_of(url) not in str(caught.value)


def test_send_checkpoint_raises_for_an_unsupported_state(source: HTTPTransport) -> None:
    with pytest.raises(UnsupportedState, match=r"state\['w'\]"):
        source.send_checkpoint([1], 7, {"w": object()}, LONG)


@pytest.mark.parametrize(
    "metadata",
    [
        "",
        "x",
        "tcp://h:1/checkpoint/t",
        "http://h/checkpoint/t",
        "http://h:1/other",
        "http://[h:1/checkpoint/t",
        "http://h:x/checkpoint/secret",
    ],
)
def test_a_malformed_source_url_is_rejected_without_leaking_the_token(
    receiver_transport: HTTPTransport, metadata: str
) -> None:
    with pytest.raises(CheckpointError, match="metadata is no") as caught:
        receiver_transport.recv_checkpoint(0, metadata, 7, LONG)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("host", ["a" * 70, "ż" * 70])
def test_an_invalid_host_name_raises_checkpoint_error(receiver_transport: HTTPTransport, host: str) -> None:
    with pytest.raises(CheckpointError, match="tried no address"):
        receiver_transport.recv_checkpoint(0, f"http://{host}:1/checkpoint/t", 7, LONG)


def test_the_constructor_raises_usage_error_for_a_busy_or_invalid_port_or_a_zero_timeout(
    make_transport: Callable[..., HTTPTransport],
) -> None:
    source = make_transport()
    taken = urllib.parse.urlsplit(source.metadata()).port
    with pytest.raises(UsageError, match=f"port {taken}"):
        make_transport(port=taken)
    with pytest.raises(UsageError, match="port 70000"):
        make_transport(port=70000)
    with pytest.raises(UsageError, match="timeout of 0 s"):
        make_transport(timeout=timedelta(0))


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GARBAGE\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"GET /\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /favicon.ico HTTP/1.0\r\n\r\n",
        b"GET /checkpoint/token HTTP/1.1\r\n\r\n",
        b"GET /checkpoint/token HTTP/1.1\r\nProcGuard-Step: x\r\nProcGuard-Wait: 1\r\n\r\n",
        b"GET /checkpoint/\xff\xfe HTTP/1.1\r\nProcGuard-Step: 7\r\nProcGuard-Wait: nan\r\n\r\n",
        b"POST /checkpoint/token HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc",
        b"DELETE / HTTP/1.1\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET " + b"x" * 70_000,
        b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 200 + b"\r\n",
    ],
    ids=lambda request_bytes: repr(request_bytes[:30]),
)
def test_a_malformed_request_gets_a_4xx_response_and_logs_no_warning(
    source: HTTPTransport,
    receiver_transport: HTTPTransport,
    request_bytes: bytes,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
) -> None:
    caplog.set_level(logging.DEBUG)
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    with connected(url) as connection:
        connection.sendall(request_bytes)
        reply = connection.recv(4096)
    assert reply.startswith(b"HTTP/1.1 4"), reply
    assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)
    assert not [record for record in caplog.records if record.levelno > logging.INFO or record.exc_info]
    assert capfd.readouterr() == ("", "")


def test_a_transfer_beyond_the_concurrency_limit_waits_until_another_one_finishes(
    source: HTTPTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_source, "TRANSFER_COUNT_MAX", 2)
    url = source.metadata()
    source.send_checkpoint([1, 2, 3], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as first, SlowReceiver(url, 7) as second:
        running = [first.begin(), second.begin()]
        with SlowReceiver(url, 7) as third:
            assert not select.select([third.socket], [], [], 0.1)[0]
            running[0].read()
            assert third.begin().status == 200


def test_the_source_rejects_connections_beyond_its_connection_limit(
    source: HTTPTransport, receiver_transport: HTTPTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_source, "CONNECTION_COUNT_MAX", 2)
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    refusal = pytest.raises(CheckpointError, match=r"503|reset|Remote end closed|Broken pipe")
    with connected(url), connected(url), refusal:
        receiver_transport.recv_checkpoint(0, url, 7, LONG)
    until(lambda: not source._source._server.connections)
    assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)


def test_a_client_that_sends_its_request_too_slowly_is_disconnected(
    source: HTTPTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint_source._RequestHandler, "timeout", 0.1)
    with connected(source.metadata()) as slow:

        def is_disconnected() -> bool:
            try:
                slow.sendall(b"G")
                return bool(select.select([slow], [], [], 0)[0]) and slow.recv(1) == b""
            except ConnectionError:
                return True

        until(is_disconnected)


# --- consistency while the arrays change ---


def test_disallow_checkpoint_waits_for_a_running_transfer(
    source: HTTPTransport, in_thread: Callable[..., Future[Any]]
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as receiver:
        response = receiver.begin()
        disallowed = in_thread(source.disallow_checkpoint)
        assert wait([disallowed], 0.1).not_done
        body = response.read()
        disallowed.result(DEADLINE_S)
    assert body == b"".join(encode(LARGE).parts())


def test_no_state_is_served_after_disallow_checkpoint(source: HTTPTransport) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    source.disallow_checkpoint()
    assert refusal(url, 7, wait_s=0.05)[0] == 503


def test_a_transfer_of_many_chunks_allocates_only_one_copy_of_the_state(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    chunks = 6
    state = {"w": np.ones(chunks * SEND_CHUNK_BYTES // 8), "bytes": bytes(SEND_CHUNK_BYTES)}
    state_bytes = (chunks + 1) * SEND_CHUNK_BYTES
    url = source.metadata()
    source.send_checkpoint([1], 7, state, LONG)
    tracemalloc.start()
    try:
        received = receiver_transport.recv_checkpoint(0, url, 7, LONG)
        # The peak includes allocations by both the source and the receiver
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert_equal(received, state)
    assert state_bytes <= peak_bytes < state_bytes + SEND_CHUNK_BYTES / 2


def test_disallow_checkpoint_disconnects_a_stalled_receiver_after_the_transports_timeout(
    make_transport: Callable[..., HTTPTransport],
) -> None:
    source = make_transport(timeout=SHORT)
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as receiver:
        response = receiver.begin()
        source.disallow_checkpoint()
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()


def test_a_stalled_receiver_is_disconnected_after_the_timeout_given_to_send_checkpoint(
    source: HTTPTransport,
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, SHORT)
    with SlowReceiver(url, 7) as receiver:
        response = receiver.begin()
        source.disallow_checkpoint()  # this call must return although the receiver does not read
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()


def test_a_receiver_never_gets_a_state_that_mixes_several_steps(
    source: HTTPTransport, make_transport: Callable[..., HTTPTransport], in_thread: Callable[..., Future[Any]]
) -> None:
    """The source updates its arrays in place between steps, while two receivers fetch them in a loop."""
    weights = [np.zeros(1 << 20, np.int64), np.zeros(7, np.int64)]
    newest = {"round": (source.metadata(), 0)}
    ended = threading.Event()

    def fetch_repeatedly() -> int:
        receiver, healed_count = make_transport(), 0
        while not ended.is_set():
            url, step = newest["round"]
            with contextlib.suppress(CheckpointError):
                received = receiver.recv_checkpoint(0, url, step, LONG)
                assert all((array == step).all() for array in received)
                healed_count += 1
        return healed_count

    healing = [in_thread(fetch_repeatedly) for _ in range(2)]
    for step in range(10):
        source.send_checkpoint([1, 2], step, weights, LONG)
        until(lambda: source._source._active_connections or any(receiver.done() for receiver in healing))
        source.disallow_checkpoint()
        for array in weights:
            array[:] = step + 1
        newest["round"] = (source.metadata(), step + 1)
    ended.set()
    source.shutdown(wait=False)
    assert sum(receiver.result(DEADLINE_S) for receiver in healing) >= 10


def test_a_corrupted_state_is_rejected(receiver_transport: HTTPTransport) -> None:
    stream = bytearray(BODY)
    stream[-100] ^= 1
    corrupted = pytest.raises(CheckpointError, match="checksum of buffer 0")
    with FakeSource(answer(bytes(stream))) as fake, corrupted:
        receiver_transport.recv_checkpoint(0, fake.url, 7, LONG)


# --- sources that fail ---


def test_fetching_from_a_closed_port_fails_with_a_connection_refused_error(
    receiver_transport: HTTPTransport,
) -> None:
    refused = pytest.raises(CheckpointError, match=r"refused.*tried 127.0.0.1; received 0 bytes")
    port = reserve_ports()
    with refused:
        receiver_transport.recv_checkpoint(0, f"http://127.0.0.1:{port}/checkpoint/t", 7, LONG)


@pytest.mark.parametrize(
    ("reply", "closes", "message"),
    [
        (b"", False, "no progress for 0.3 s"),
        (b"HTTP/1.1 2", False, "no progress for 0.3 s"),
        (answer(BODY[:2000], len(BODY)), False, "no progress for 0.3 s"),
        (b"", True, "Remote end closed connection"),
        (answer(BODY[:2000], len(BODY)), True, r"ended in the middle of the state .*received 2000 bytes"),
        (answer(b"", 1 << 60), True, "more than the"),
        (answer(b""), True, "ended in the middle"),
        (b"HTTP/1.1 200 OK\r\n\r\n" + BODY, True, "Content-Length"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: -5\r\n\r\n" + BODY, True, "Content-Length"),
        (answer(b"<html>" + b" " * 1000), True, "malformed state stream"),
        (answer(BODY + b"x"), True, "do not add up"),
        (b"HTTP/1.1 500 Oops\r\nContent-Length: 4\r\n\r\nfire", True, "500: fire"),
        (b"SSH-2.0-OpenSSH_9.6\r\n\r\n", True, "SSH-2.0"),
        (b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * 200 + b"\r\n", True, "headers"),
    ],
)
def test_a_bad_response_raises_a_checkpoint_error_that_omits_the_token(
    receiver_transport: HTTPTransport, reply: bytes, closes: bool, message: str
) -> None:
    timeout = LONG if closes else SHORT
    with FakeSource(reply, closes) as fake, pytest.raises(CheckpointError, match=message) as caught:
        receiver_transport.recv_checkpoint(0, fake.url, 7, timeout)
    assert "secret" not in str(caught.value)


# --- abort ---


@pytest.mark.parametrize("reply", [b"", answer(BODY[:2000], len(BODY))], ids=["unanswered", "midway"])
def test_abort_cancels_a_fetch_that_is_waiting_for_data(
    receiver_transport: HTTPTransport, in_thread: Callable[..., Future[Any]], reply: bytes
) -> None:
    with FakeSource(reply) as fake:
        fetch = in_thread(receiver_transport.recv_checkpoint, 2, fake.url, 7, LONG)
        fake.requested.wait(DEADLINE_S)
        receiver_transport.abort()
        with pytest.raises(CheckpointError, match="aborted: fetching step 7 from replica rank 2"):
            fetch.result(DEADLINE_S)


@contextlib.contextmanager
def unreachable_url() -> Iterator[str]:
    """Yield the URL of a server whose backlog is full, so that connection attempts hang."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(4):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(server.getsockname())
        yield f"http://127.0.0.1:{server.getsockname()[1]}/checkpoint/t"


def test_the_error_for_a_connection_timeout_suggests_selecting_another_network_interface(
    receiver_transport: HTTPTransport,
) -> None:
    with unreachable_url() as url, pytest.raises(CheckpointError, match="PROCGUARD_HEAL_IFNAME"):
        receiver_transport.recv_checkpoint(0, url, 7, SHORT)


def test_abort_cancels_a_connection_attempt(
    receiver_transport: HTTPTransport, in_thread: Callable[..., Future[Any]]
) -> None:
    with unreachable_url() as url:
        fetch = in_thread(receiver_transport.recv_checkpoint, 2, url, 7, LONG)
        until(
            lambda: (
                any(running._tried_addresses for running in list(receiver_transport._fetches)) or fetch.done()
            )
        )
        assert not fetch.done()
        receiver_transport.abort()
        with pytest.raises(
            CheckpointError, match=r"aborted: fetching step 7 from replica rank 2 at http://127"
        ):
            fetch.result(DEADLINE_S)


def test_after_abort_fetching_and_sending_fail_until_the_next_round(
    source: HTTPTransport, receiver_transport: HTTPTransport
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    receiver_transport.abort()
    with pytest.raises(CheckpointError, match="aborted: fetching step 7"):
        receiver_transport.recv_checkpoint(0, url, 7, LONG)
    with pytest.raises(CheckpointError, match="aborted: sending step 7"):
        receiver_transport.send_checkpoint([0], 7, STATE, LONG)
    receiver_transport.metadata()
    assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)


def test_abort_on_the_source_interrupts_a_running_transfer_and_stops_serving_the_state(
    source: HTTPTransport,
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as receiver:
        response = receiver.begin()
        source.abort()
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()
    assert refusal(url, 7, wait_s=0.05)[0] == 503


def test_abort_on_the_source_returns_503_to_requests_that_are_waiting_for_a_state(
    source: HTTPTransport,
) -> None:
    url = source.metadata()
    with SlowReceiver(url, 7) as receiver:
        until(lambda: source._source._server.connections)
        source.abort()
        response = receiver.begin()
        assert (response.status, response.read()) == (503, b"the source aborted")


def test_a_request_for_a_round_that_the_source_aborted_gets_503_immediately(source: HTTPTransport) -> None:
    url = source.metadata()
    source.abort()
    assert refusal(url, 7, wait_s=DEADLINE_S) == (503, "the source aborted")
    source.metadata()
    assert refusal(url, 7, wait_s=DEADLINE_S) == (503, "the source aborted"), "the round was aborted"


def test_a_fetch_succeeds_in_the_round_after_an_abort(
    source: HTTPTransport, receiver_transport: HTTPTransport, in_thread: Callable[..., Future[Any]]
) -> None:
    url = source.metadata()
    receiver_transport.metadata()
    fetch = in_thread(receiver_transport.recv_checkpoint, 0, url, 7, LONG)
    until(lambda: source._source._server.connections)
    for transport in (source, receiver_transport):
        transport.abort()
    with pytest.raises(CheckpointError, match="aborted"):
        fetch.result(DEADLINE_S)
    url = source.metadata()
    receiver_transport.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    assert_equal(receiver_transport.recv_checkpoint(0, url, 7, LONG), STATE)


# --- shutdown ---


def test_shutdown_frees_the_port_and_rejects_further_calls(
    make_transport: Callable[..., HTTPTransport],
) -> None:
    source = make_transport(port=reserve_ports())
    url = source.metadata()
    source.send_checkpoint([1], 7, STATE, LONG)
    for waiting in (True, False, True):
        source.shutdown(waiting)
    source.abort()
    source.disallow_checkpoint()
    for use in (
        source.metadata,
        lambda: source.send_checkpoint([1], 7, STATE, LONG),
        lambda: source.recv_checkpoint(0, url, 7, LONG),
    ):
        with pytest.raises(CheckpointError, match="shut down"):
            use()
    make_transport(port=urllib.parse.urlsplit(url).port)


def test_shutdown_waits_for_a_running_transfer_to_finish(
    source: HTTPTransport, in_thread: Callable[..., Future[Any]]
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as receiver:
        response = receiver.begin()
        ended = in_thread(source.shutdown)
        assert wait([ended], 0.1).not_done
        assert len(response.read()) == encode(LARGE).length_bytes
        ended.result(DEADLINE_S)


def test_shutdown_with_wait_false_cancels_both_outgoing_and_incoming_transfers(
    source: HTTPTransport, in_thread: Callable[..., Future[Any]]
) -> None:
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as receiver, FakeSource(b"") as fake:
        response = receiver.begin()
        fetch = in_thread(source.recv_checkpoint, 0, fake.url, 7, LONG)
        fake.requested.wait(DEADLINE_S)
        source.shutdown(wait=False)
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()
        with pytest.raises(CheckpointError, match="aborted"):
            fetch.result(DEADLINE_S)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # this test forks deliberately
def test_a_forked_child_neither_interrupts_the_parents_transfer_nor_keeps_its_port_open(
    make_transport: Callable[..., HTTPTransport], receiver_transport: HTTPTransport
) -> None:
    source = make_transport()
    url = source.metadata()
    source.send_checkpoint([1], 7, LARGE, LONG)
    with SlowReceiver(url, 7) as receiver:
        response = receiver.begin()
        answered, answers = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                os.write(answers, b"inert" if is_inert(source) else b"alive")
                signal.pause()
            finally:
                os._exit(0)
        try:
            assert select.select([answered], [], [], DEADLINE_S)[0], "the child hangs"
            assert os.read(answered, 5) == b"inert"
            assert len(response.read()) == encode(LARGE).length_bytes
            receiver_transport.recv_checkpoint(0, url, 7, LONG)
            source.shutdown()  # the port must become free although the child is still running
            make_transport(port=urllib.parse.urlsplit(url).port)
            with pytest.raises(CheckpointError):
                receiver_transport.recv_checkpoint(0, url, 7, LONG)
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            os.close(answered)
            os.close(answers)


def is_inert(inherited: HTTPTransport) -> bool:
    """Check that a transport inherited by a fork is unusable. Return whether its socket is closed."""
    inherited.abort()
    inherited.disallow_checkpoint()
    inherited.shutdown()
    with pytest.raises(CheckpointError, match="inherited by a fork"):
        inherited.metadata()
    return inherited._source._server.socket.fileno() == -1
