"""How a remote worker's agent handles bad HTTP responses from the guard, ProcGuard's process supervisor."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from procguard.errors import GuardUnreachable, ProcGuardError, UsageError
from procguard.guard.remote.messages import LogEnd
from procguard.guard.remote_agent.guard_link import GuardLink, GuardUrl


@contextmanager
def server_responding_with(response: bytes) -> Iterator[GuardUrl]:
    """Serve one request with ``response``, then close the connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            connection, _ = listener.accept()
            with connection:
                while b"{}" not in connection.recv(4096):
                    pass
                connection.sendall(response)

        thread = threading.Thread(target=serve)
        thread.start()
        yield GuardUrl("http", *listener.getsockname())
        thread.join()


@pytest.mark.parametrize(
    ("response", "error_type", "expected"),
    [
        (b'HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{"en', GuardUnreachable, "cannot reach"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", GuardUnreachable, "cannot reach"),
        (b"", GuardUnreachable, "cannot reach"),
        (b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n", GuardUnreachable, "status 502"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi", UsageError, "not a compatible"),
        (b"HTTP/1.1 501 No\r\nContent-Length: 2\r\n\r\nhi", UsageError, "501"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", UsageError, "not HTTP"),
    ],
)
def test_bad_response_is_classified_as_a_transient_outage_or_as_a_wrong_server(
    response: bytes, error_type: type[ProcGuardError], expected: str
) -> None:
    """A truncated or empty response, or status 502, raises ``GuardUnreachable``, which the agent retries.

    A response from a server that is not a guard raises ``UsageError``.
    """
    with server_responding_with(response) as url:
        link = GuardLink(url, None)
        with pytest.raises(ProcGuardError, match=expected) as caught:
            link.post("/api", b"{}", LogEnd)
        link.close()
    assert type(caught.value) is error_type
