"""The web server's timeouts, resource limits, authentication cookie and TLS setup."""

from __future__ import annotations

import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest

from procguard.errors import ConfigError
from procguard.guard.config.schema import WebConfig
from procguard.web.access import connections
from procguard.web.access.gate import BODY_BYTES_MAX
from procguard.web.server import WebServer
from tests.harness.waiting import DEADLINE_S
from tests.web.fake_site import HOST, FakePageGuard, fake_site


def connect(url: str) -> socket.socket:
    parts = httpx.URL(url)
    return socket.create_connection((parts.host, parts.port), DEADLINE_S)


def is_closed(connection: socket.socket) -> bool:
    """Wait on a connection, and return whether the server closed it without sending data."""
    try:
        return connection.recv(1) == b""
    except ConnectionResetError:
        return True


@pytest.fixture
def url() -> Iterator[str]:
    with fake_site() as (url, _):
        yield url


@pytest.mark.parametrize(
    "content",
    [b"", b"GET /heal", b"POST /api/command HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{"],
)
def test_the_server_closes_the_connection_if_a_request_is_still_incomplete_at_the_timeout(
    monkeypatch: pytest.MonkeyPatch, url: str, content: bytes
) -> None:
    monkeypatch.setattr(connections, "RECEIVE_TIMEOUT_S", 0.1)
    with closing(connect(url)) as slow:
        slow.sendall(content)
        assert is_closed(slow)


def test_sending_a_request_one_byte_at_a_time_does_not_extend_the_receive_timeout(
    monkeypatch: pytest.MonkeyPatch, url: str
) -> None:
    monkeypatch.setattr(connections, "RECEIVE_TIMEOUT_S", 0.3)
    until = time.monotonic() + DEADLINE_S
    with closing(connect(url)) as slow, pytest.raises(ConnectionError):
        while time.monotonic() < until:
            slow.sendall(b"GET / HTTP/1.1\r\n"[:1])
            time.sleep(0.02)


def test_a_client_that_never_reads_its_responses_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "SEND_TIMEOUT_S", 0.2)
    guard = FakePageGuard()
    guard.written["w0", "stdout"] = b"x" * (1 << 20)
    with fake_site(guard) as (url, _), closing(connect(url)) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.settimeout(0.5)
        request = b"GET /api/workers/w0/logs?tail=1048576 HTTP/1.1\r\nHost: localhost\r\n\r\n"
        until = time.monotonic() + DEADLINE_S
        with pytest.raises(ConnectionError):
            while time.monotonic() < until:
                client.sendall(request)
                time.sleep(0.02)


def test_a_client_that_sends_an_endless_stream_of_headers_is_disconnected(url: str) -> None:
    with closing(connect(url)) as endless, pytest.raises(ConnectionError):
        endless.sendall(b"GET / HTTP/1.1\r\n")
        while True:
            endless.sendall(b"X-Long: " + b"y" * 8000 + b"\r\n")


def test_oversized_headers_return_400_even_if_the_whole_request_arrives_in_one_read(
    monkeypatch: pytest.MonkeyPatch, url: str
) -> None:
    monkeypatch.setattr(connections, "HEAD_BYTES_MAX", 1000)
    with closing(connect(url)) as visitor:
        visitor.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Long: " + b"y" * 1000 + b"\r\n\r\n")
        assert visitor.recv(100).startswith(b"HTTP/1.1 400")


def test_an_oversized_body_is_rejected_with_or_without_content_length(url: str) -> None:
    long = b"x" * (BODY_BYTES_MAX + 1)
    assert httpx.post(f"{url}/api/command", content=long).status_code == 413
    assert httpx.post(f"{url}/api/command", content=iter([long])).status_code == 413


def test_connections_beyond_the_limit_are_closed_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_COUNT_MAX", 5)
    monkeypatch.setattr(connections, "LOOPBACK_EXTRA_CONNECTIONS", 0)
    with fake_site() as (url, _), ExitStack() as stack:
        accepted = [stack.enter_context(closing(connect(url))) for _ in range(5)]
        for each in accepted:
            each.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert each.recv(100).startswith(b"HTTP/1.1 200")
        assert is_closed(stack.enter_context(closing(connect(url))))
        accepted[0].close()
        until = time.monotonic() + DEADLINE_S
        while time.monotonic() < until:
            try:
                assert httpx.get(f"{url}/healthz").status_code == 200
                return
            except httpx.TransportError:
                time.sleep(0.01)
        pytest.fail("no connection was free again")


def test_a_json_body_is_accepted_with_the_form_content_type_that_curl_sends_by_default(url: str) -> None:
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    answer = httpx.post(f"{url}/api/workers/w0/command", content=b'{"command": "restart"}', headers=form)
    assert answer.json()["ok"] is True


def test_a_text_plain_post_of_a_worker_command_is_rejected_unless_it_is_same_origin() -> None:
    """This prevents CSRF, because browsers submit cross-site HTML forms without a CORS preflight."""
    text = {"Content-Type": "text/plain"}
    with fake_site() as (url, guard), httpx.Client(base_url=url, headers=text) as form:
        for origin in ("http://example.org", "http://127.0.0.1:1", "null"):
            content = b'{"command": "kill", "signal": "KILL="}'
            answer = form.post("/api/workers/w0/command", content=content, headers={"Origin": origin})
            assert answer.status_code == 403
        content = b'{"command": "kill"}'
        assert form.post("/api/workers/w0/command", content=content, headers={"Origin": url}).json()["ok"]
    assert guard.calls == [("kill", ["w0"], 9)]


def test_a_visit_with_the_token_in_the_url_stores_the_token_in_a_cookie() -> None:
    token = "a-token-of-this-guard"
    with fake_site(token=token, trust_loopback=False) as (url, _), httpx.Client(base_url=url) as browser:
        assert browser.get("/").status_code == 401
        first = browser.get("/", params={"token": token, "view": "a b"})
        assert (first.status_code, first.headers["location"]) == (303, "/?view=a+b")
        assert "HttpOnly; SameSite=Lax" in first.headers["set-cookie"]
        assert browser.get("/").status_code == 200
        assert browser.get("/api/workers").status_code == 200


@pytest.mark.parametrize("other_cookie", ["a=foo bar", 'p={"x":1}', "procguard=x", "alone", "a@b=1"])
def test_the_api_token_cookie_is_accepted_alongside_unrelated_or_malformed_cookies(other_cookie: str) -> None:
    token = "a-token-of-this-guard"
    with fake_site(token=token, trust_loopback=False) as (url, _):
        kept = httpx.get(url, params={"token": token}).headers["set-cookie"].partition(";")[0]
        for cookies in (f"{other_cookie}; {kept}", f"{kept}; {other_cookie}"):
            assert httpx.get(f"{url}/api/workers", headers={"Cookie": cookies}).status_code == 200


def test_https_is_served_with_the_configured_certificate(tmp_path: Path) -> None:
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    words = (
        f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN={HOST} -days 2"
    )
    names = ["-addext", f"subjectAltName=IP:{HOST}", "-keyout", str(key), "-out", str(certificate)]
    subprocess.run([*words.split(), *names], check=True, capture_output=True, timeout=60)
    with fake_site(certfile=str(certificate), keyfile=str(key)) as (url, _):
        trusting = ssl.create_default_context(cafile=str(certificate))
        secure = url.replace("http:", "https:")
        assert httpx.get(f"{secure}/healthz", verify=trusting).json() == {"status": "ok"}


def test_starting_with_an_invalid_or_missing_tls_certificate_raises_config_error(tmp_path: Path) -> None:
    nothing = tmp_path / "nothing.pem"
    nothing.write_text("nothing")
    for file, content in ((nothing, "invalid certificate"), (tmp_path / "missing", "cannot be read")):
        with pytest.raises(ConfigError, match=f"web.certfile = '{file}'.*{content}"):
            WebServer(WebConfig(certfile=str(file)), FakePageGuard()).start()


def test_starting_on_a_port_in_use_raises_config_error_that_suggests_another_port() -> None:
    with (
        fake_site() as (url, _),
        pytest.raises(ConfigError, match=r"web\.port = \d+ is in use .* choose another"),
    ):
        WebServer(WebConfig(port=httpx.URL(url).port), FakePageGuard()).start()
