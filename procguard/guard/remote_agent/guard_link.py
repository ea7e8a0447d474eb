"""The HTTP client with which a remote agent (``procguard-worker``) talks to its remote supervisor, the guard.

The connection is persistent. If the server has closed it, the request is retried once on a new connection,
which is safe because all remote agent requests are idempotent. Every request has a timeout, which detects
half-open connections. Proxy environment variables are ignored.
"""

from __future__ import annotations

import http.client
import json
import ssl
from contextlib import suppress
from typing import NamedTuple, TypeVar
from urllib.parse import urlsplit

from pydantic import BaseModel, ValidationError

from procguard.errors import Conflict, GuardUnreachable, NotRegistered, UsageError

ANSWER_TIMEOUT_S = 5.0
ANSWER_BYTES_MAX = 16 << 20
TOKEN_VARIABLE = "PROCGUARD_TOKEN"

M = TypeVar("M", bound=BaseModel)
_PORTS = {"http": 80, "https": 443}
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)


class GuardUrl(NamedTuple):
    """The address of the guard's HTTP server."""

    scheme: str
    host: str
    port: int
    path: str = ""
    """The path prefix before ``/api``."""

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}{self.path}"


def parse_url(text: str) -> GuardUrl:
    """Parse a URL such as ``http://host:5000``. The scheme defaults to http. Raises ``UsageError``."""
    whole = text.strip() if "://" in text else f"http://{text.strip()}"
    try:
        parts = urlsplit(whole)
        port = parts.port or _PORTS[parts.scheme]
        if not parts.hostname or parts.username or parts.query or not whole.isascii() or " " in whole:
            raise ValueError
    except (ValueError, KeyError):
        raise UsageError(
            f"--manager-url: {text!r} is not a valid URL; use a URL such as http://manager-host:5000"
        ) from None
    return GuardUrl(parts.scheme, parts.hostname, port, parts.path.rstrip("/"))


class GuardLink:
    """A connection to the guard. Not thread-safe. Calling ``close`` before the process exits is optional."""

    def __init__(self, url: GuardUrl, token: str | None) -> None:
        self._url = url
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._connection: http.client.HTTPConnection | None = None

    def post(
        self,
        path: str,
        body: bytes,
        response_type: type[M],
        *,
        timeout_s: float = ANSWER_TIMEOUT_S,
        content_type: str = "application/json",
    ) -> M:
        """Send a request, and parse the response as ``response_type``.

        Raises:
            NotRegistered: the guard does not know this remote agent.
            Conflict: another remote agent has this worker ID.
            GuardUnreachable: a timeout or another transient error. Retry the request.
            UsageError: a permanent error. The message suggests a fix.
        """
        headers = {**self._headers, "Content-Type": content_type}
        is_reused = self._connection is not None
        while True:
            try:
                status, answer = self._exchange(f"{self._url.path}{path}", body, headers, timeout_s)
                break
            except ssl.SSLError as error:
                self.close()
                raise self._tls_error(error) from None
            except (http.client.HTTPException, OSError) as error:
                self.close()
                if is_reused and not isinstance(error, TimeoutError):
                    is_reused = False
                    continue
                raise self._connection_error(error) from None
        if status != 200:
            raise self._error_for_status(status, answer)
        try:
            return response_type.model_validate_json(answer)
        except ValidationError:
            raise UsageError(
                f"{self._url} is not a compatible ProcGuard guard; set --manager-url to the URL that the "
                "guard logged at startup"
            ) from None

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._connection is not None:
            with suppress(OSError):
                self._connection.close()
            self._connection = None

    def _exchange(
        self, path: str, body: bytes, headers: dict[str, str], timeout_s: float
    ) -> tuple[int, bytes]:
        if self._connection is None:
            kind = http.client.HTTPSConnection if self._url.scheme == "https" else http.client.HTTPConnection
            self._connection = kind(self._url.host, self._url.port, timeout=ANSWER_TIMEOUT_S)
        if self._connection.sock is None:
            self._connection.connect()
        self._connection.sock.settimeout(timeout_s)
        self._connection.request("POST", path, body, headers)
        answer = self._connection.getresponse()
        content = answer.read(ANSWER_BYTES_MAX)
        if answer.length:  # `read` with a limit does not detect a truncated response
            raise http.client.IncompleteRead(content, answer.length)
        return answer.status, content

    def _connection_error(self, error: Exception) -> Exception:
        if isinstance(error, http.client.BadStatusLine) and not isinstance(error, ConnectionError):
            return UsageError(
                f"{self._url}: the response is not HTTP; set --manager-url to the URL that the guard "
                "logged at startup"
            )
        why = "timed out" if isinstance(error, TimeoutError) else ""
        why = why or getattr(error, "strerror", None) or str(error) or type(error).__name__
        return GuardUnreachable(f"cannot reach the guard at {self._url} ({why})")

    def _tls_error(self, error: ssl.SSLError) -> UsageError:
        if isinstance(error, ssl.SSLCertVerificationError):
            return UsageError(
                f"{self._url}: its certificate is not trusted ({error.verify_message}); set SSL_CERT_FILE "
                "to the CA certificate"
            )
        return UsageError(
            f"{self._url}: TLS handshake failed ({error.reason}); check whether the URL should start with "
            "http://"
        )

    def _error_for_status(self, status: int, answer: bytes) -> Exception:
        # Without the guard's own error text, the status may come from a proxy or an unrelated server.
        text = _error_message(answer)
        if text and status == 410:
            return NotRegistered(text)
        if text and status == 409:
            return Conflict(text)
        if status in (401, 403):
            return UsageError(
                f"{self._url} rejected this launcher: {_error_message(answer, 'what') or f'status {status}'};"
                f" set {TOKEN_VARIABLE} to the guard's API token"
            )
        if status in _TRANSIENT_STATUSES or (text and status >= 500):
            return GuardUnreachable(f"{self._url}: {text or f'status {status}'}")
        if text and status != 404:
            return UsageError(f"{self._url}: {text}")
        return UsageError(
            f"{self._url} is not a ProcGuard guard (HTTP status {status}); set --manager-url to the URL "
            "that the guard logged at startup"
        )


def _error_message(answer: bytes, *keys: str) -> str:
    """Return the guard's error message, or an empty string if the response is not from a guard."""
    try:
        fault = json.loads(answer)["error"]
        return "; ".join(str(fault[key]) for key in keys or ("what", "remedy") if fault.get(key))
    except (ValueError, KeyError, TypeError, AttributeError):
        return ""
