"""HTTP checks of a worker's health endpoint and the thread pool that runs them, tested with local servers."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from procguard.errors import UsageError
from procguard.guard.monitoring.active_checks import UrlCheck
from procguard.guard.monitoring.url_checks import UrlChecks, check_health, parse_health_url
from procguard.process.health.events import UrlCheckDone, UrlCheckRule, UrlCheckStarted
from tests.harness.ports import reserve_ports
from tests.harness.waiting import until


@contextlib.contextmanager
def server(answer: Callable[[socket.socket, bytes], None]) -> Iterator[str]:
    """Yield the URL of a server that calls ``answer(connection, request)`` in a thread per connection."""
    ending = threading.Event()
    threads: list[threading.Thread] = []

    def serve(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            received = b""
            while b"\r\n\r\n" not in received and (more := connection.recv(4096)):
                received += more
            answer(connection, received)

    def accept(listener: socket.socket) -> None:
        while not ending.is_set():
            with contextlib.suppress(TimeoutError):
                connection, _ = listener.accept()
                threads.append(threading.Thread(target=serve, args=(connection,)))
                threads[-1].start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0.02)
        accepting = threading.Thread(target=accept, args=(listener,))
        accepting.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/health"
        finally:
            ending.set()
            for thread in [accepting, *threads]:
                thread.join()


def pool_threads() -> list[threading.Thread]:
    """Return the threads of the URL check pool."""
    return [thread for thread in threading.enumerate() if thread.name == "procguard-url"]


def respond_with(text: bytes) -> Callable[[socket.socket, bytes], None]:
    return lambda connection, _: connection.sendall(text)


@pytest.mark.parametrize(
    ("text", "is_healthy", "message"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", True, "HTTP status 200"),
        (b"HTTP/1.0 204\r\n\r\n", True, "HTTP status 204"),
        (b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\n\r\n", True, "HTTP status 302"),
        (b"HTTP/1.1 404 Not Found\r\n\r\n", False, "HTTP status 404"),
        (b"HTTP/1.1 503 Service Unavailable\r\n\r\n", False, "HTTP status 503"),
        (b"SSH-2.0-OpenSSH_9.6\r\n", False, "the response is not HTTP"),
        (b"x" * 100_000, False, "the response is not HTTP"),
        (b"", False, "the connection was closed without a response"),
    ],
)
def test_2xx_or_3xx_response_passes_the_check_and_an_error_or_non_http_response_fails_it(
    text: bytes, is_healthy: bool, message: str
) -> None:
    with server(respond_with(text)) as url:
        assert check_health(url, 5.0) == (is_healthy, message)


def test_request_contains_the_path_query_and_host_of_the_health_url() -> None:
    received = []

    def record_request(connection: socket.socket, request: bytes) -> None:
        received.append(request)
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")

    with server(record_request) as url:
        check_health(f"{url}?deep=1#part", 5.0)
        check_health(url.removesuffix("/health"), 5.0)
    host = url.split("/")[2].encode()
    assert received[0].startswith(b"GET /health?deep=1 HTTP/1.1\r\nHost: " + host + b"\r\n")
    assert received[1].startswith(b"GET / HTTP/1.1\r\n")


def respond_byte_by_byte(connection: socket.socket, _: bytes) -> None:
    for _ in range(600):
        connection.sendall(b"H")
        time.sleep(0.05)


def never_respond(connection: socket.socket, _: bytes) -> None:
    connection.recv(1)


@pytest.mark.parametrize("slow_handler", [respond_byte_by_byte, never_respond])
def test_check_times_out_if_the_server_never_responds_or_responds_byte_by_byte(
    slow_handler: Callable[[socket.socket, bytes], None],
) -> None:
    with server(slow_handler) as url:
        begun = time.monotonic()
        assert check_health(url, 0.2) == (False, "no response within 0.2 s")
        # Without a total timeout, the byte-by-byte response would take 30 s.
        assert time.monotonic() - begun < 15.0


def test_stalled_tls_handshake_times_out() -> None:
    with server(never_respond) as url:
        assert check_health(url.replace("http:", "https:"), 0.2) == (False, "no response within 0.2 s")


def test_refused_connection_fails_the_check() -> None:
    port = reserve_ports()
    is_healthy, message = check_health(f"http://127.0.0.1:{port}/", 1.0)
    assert (is_healthy, message) == (False, "Connection refused")


@pytest.mark.parametrize(
    "url",
    [
        *("", "health", "ftp://a/", "http://", "http:///x", "http://a:0/", "http://a:99999/", "http://a:b/"),
        *("http://[::1/", "http://a/b c", "http://a/b\nHost: c", "http://ü/", "http://a/\0"),
    ],
)
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(UsageError, match=r"health_check_url: .* is not a valid URL"):
        parse_health_url(url)
    assert not check_health(url, 1.0)[0]


class CheckEvents:
    """Records the events of the URL check pool."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.answered: dict[str, UrlCheckDone] = {}

    def __call__(self, worker_id: str, event: UrlCheckStarted | UrlCheckDone) -> None:
        if isinstance(event, UrlCheckStarted):
            self.begun.append(worker_id)
        else:
            self.answered[worker_id] = event


def test_checks_run_concurrently_up_to_the_thread_limit() -> None:
    events, free = CheckEvents(), threading.Event()

    def respond_when_released(connection: socket.socket, _: bytes) -> None:
        free.wait(30)
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")

    checks = UrlChecks(events, threads_max=3)
    with server(respond_when_released) as url:
        for number in range(8):
            checks.start(f"w{number}", number, url, 30.0)
        until(lambda: len(events.begun) == 3)
        assert events.answered == {}
        free.set()
        until(lambda: len(events.answered) == 8)
        assert sorted(events.begun) == [f"w{number}" for number in range(8)]
        assert all(event.ok for event in events.answered.values())
        assert len(pool_threads()) == 3
    checks.close()
    until(lambda: not pool_threads())


def test_queued_check_is_replaced_by_the_next_check_of_the_same_worker() -> None:
    events, free = CheckEvents(), threading.Event()

    def respond_when_released(connection: socket.socket, _: bytes) -> None:
        free.wait(30)
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")

    checks = UrlChecks(events, threads_max=1)
    with server(respond_when_released) as url:
        checks.start("a", 1, url, 30.0)
        until(lambda: events.begun == ["a"])
        for number in range(100):
            checks.start("b", number, url, 30.0)
        free.set()
        until(lambda: len(events.answered) == 2)
        assert events.begun == ["a", "b"]
        assert events.answered["b"].number == 99
    checks.close()
    until(lambda: not pool_threads())


def test_sequential_checks_reuse_one_thread() -> None:
    events = CheckEvents()
    checks = UrlChecks(events)
    with server(respond_with(b"HTTP/1.1 200 OK\r\n\r\n")) as url:
        for number in range(5):
            checks.start("w", number, url, 30.0)
            until(lambda number=number: "w" in events.answered and events.answered["w"].number == number)
            until(lambda: checks._idle == 1)
        assert checks._threads == 1
    checks.close()
    until(lambda: not pool_threads())


class NoThread(threading.Thread):
    def start(self) -> None:
        raise RuntimeError("can't start new thread")


def test_check_for_which_no_thread_can_be_started_is_not_counted_as_a_worker_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    events = CheckEvents()
    checks = UrlChecks(events)
    check = UrlCheck(UrlCheckRule(interval_s=5.0, timeout_s=2.0, failures_max=1), now=0.0)
    with server(respond_with(b"HTTP/1.1 200 OK\r\n\r\n")) as url:
        first = check.next(0.0)
        assert first is not None
        with monkeypatch.context() as patched:
            patched.setattr("procguard.guard.monitoring.url_checks.threading.Thread", NoThread)
            checks.start("w", first, url, 30.0)
        assert events.answered["w"] == UrlCheckDone(first, False, "could not start a health check thread")
        assert check.done(events.answered["w"], count_failure=True) is None
        assert check.failures == 0
        second = check.next(5.0)
        assert second is not None
        checks.start("w", second, url, 30.0)
        until(lambda: events.answered["w"].number == second)
        assert events.answered["w"].ok
        assert events.begun == ["w"]
    checks.close()
    until(lambda: not pool_threads())


def test_check_waits_for_an_existing_thread_if_no_new_thread_can_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    events, free = CheckEvents(), threading.Event()

    def respond_when_released(connection: socket.socket, _: bytes) -> None:
        free.wait(30)
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")

    checks = UrlChecks(events)
    with server(respond_when_released) as url:
        checks.start("a", 1, url, 30.0)
        until(lambda: events.begun == ["a"])
        with monkeypatch.context() as patched:
            patched.setattr("procguard.guard.monitoring.url_checks.threading.Thread", NoThread)
            checks.start("b", 2, url, 30.0)
        assert events.answered == {}
        free.set()
        until(lambda: len(events.answered) == 2)
        assert events.answered["b"].ok
    checks.close()
    until(lambda: not pool_threads())
