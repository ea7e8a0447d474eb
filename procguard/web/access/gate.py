"""ASGI middleware that rejects unauthorized requests and limits the size of request bodies."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any
from urllib.parse import parse_qsl, urlencode

from procguard.guard.remote.messages import LOG_PART_BYTES_MAX
from procguard.web.access.admission import HTML_PATHS, Admission, RequestInfo
from procguard.web.api_errors import ApiError

_log = logging.getLogger(__name__)

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[MutableMapping[str, Any], Receive, Send], Awaitable[None]]

BODY_BYTES_MAX = 1 << 18
HEARTBEAT_BODY_BYTES_MAX = 1 << 23
"""Heartbeats from remote workers get a higher limit, because they may carry several failure reports."""
COOKIE_AGE_S = 30 * 24 * 3600
READY_PATH = "/readyz"
"""The path of the readiness probe. An unauthorized request gets the probe's status code, but no body."""
_LOG_UPLOAD = re.compile(r"/api/workers/[^/]+/logs/[^/]+")


class Gate:
    """Authorizes requests before passing them to ``app``.

    ``cookie`` is the name of the token cookie. It includes the port, because cookies are not scoped by port.
    """

    def __init__(self, app: App, admission: Admission, cookie: str) -> None:
        self._app = app
        self._admission = admission
        self._cookie = cookie

    async def __call__(self, scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        try:
            request = self._request_info(scope, headers)
            # ``check`` raises ``ApiError`` to reject a request. True means that the token is in the URL.
            if self._admission.check(request, time.monotonic()):
                await self._move_token_to_cookie(scope, request.url_token, send)
                return
            if "\0" in scope["path"]:
                raise ApiError(404, "path not found", "the path contains a NUL character", "see /docs")
            if scope["method"] == "HEAD":
                scope = {**scope, "method": "GET"}  # serve HEAD as GET; uvicorn drops the response body
            elif scope["method"] != "GET":
                receive = await _buffer_body(scope, headers, receive)
        except ApiError as error:
            if (scope["method"], scope["path"]) != ("GET", READY_PATH):
                wants_page = scope["path"] in HTML_PATHS and "text/html" in headers.get("accept", "")
                await _reject(error, send, as_page=wants_page and error.status == 401)
                return
            send = _status_only(send)
        try:
            await self._app(scope, receive, send)
        except Exception:  # noqa: BLE001 - the app has already sent a 500 response
            _log.exception("Internal error in %s %s; please report this bug", scope["method"], scope["path"])

    def _request_info(self, scope: MutableMapping[str, Any], headers: dict[str, str]) -> RequestInfo:
        client = scope.get("client")
        return RequestInfo(
            peer=client[0] if client else "",
            method=scope["method"],
            path=scope["path"],
            scheme=scope["scheme"],
            headers=headers,
            url_token=dict(_query(scope)).get("token", "") if scope["query_string"] else "",
            cookie_token=_get_cookie(headers.get("cookie", ""), self._cookie),
        )

    async def _move_token_to_cookie(self, scope: MutableMapping[str, Any], token: str, send: Send) -> None:
        """Redirect to the same URL without the token, and store the token in an HttpOnly cookie.

        This hides the token from scripts, logs and the address bar. ``SameSite=Lax`` is safe, because it
        allows the cookie on cross-site requests only for GET navigations, which have no side effects.
        """
        rest = urlencode([(name, value) for name, value in _query(scope) if name != "token"])
        location = scope["path"] + (f"?{rest}" if rest else "")
        secure = "; Secure" if scope["scheme"] == "https" else ""
        cookie = f"{self._cookie}={token}; Path=/; Max-Age={COOKIE_AGE_S}; HttpOnly; SameSite=Lax{secure}"
        headers = {"Location": location, "Set-Cookie": cookie, "Cache-Control": "no-store"}
        await _send_response(303, headers, b"", send)


def _query(scope: MutableMapping[str, Any]) -> list[tuple[str, str]]:
    return parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True, max_num_fields=None)


def _get_cookie(header: str, name: str) -> str:
    """Return a cookie's value.

    ``SimpleCookie`` is not used, because it drops valid cookies if the header also contains a malformed one
    from another program.
    """
    for part in header.split(";"):
        key, _, value = part.partition("=")
        if key.strip() == name:
            return value.strip()
    return ""


async def _buffer_body(scope: MutableMapping[str, Any], headers: dict[str, str], receive: Receive) -> Receive:
    """Read the whole body within the route's size limit, and return a ``receive`` that replays it."""
    path = scope["path"]
    if _LOG_UPLOAD.fullmatch(path):
        bytes_max = LOG_PART_BYTES_MAX
    else:
        bytes_max = HEARTBEAT_BODY_BYTES_MAX if path.endswith("/heartbeat") else BODY_BYTES_MAX
        # Treat the body as JSON whatever its Content-Type, so that plain ``curl -d`` works. CSRF protection
        # relies on the Origin check, not on the content type.
        scope["headers"] = [(name, value) for name, value in scope["headers"] if name != b"content-type"]
        scope["headers"].append((b"content-type", b"application/json"))
    length = headers.get("content-length", "")
    if length.isdecimal() and int(length[:20]) > bytes_max:
        raise _body_too_large_error(bytes_max)
    parts = []
    size = 0
    more = True
    while more:
        message = await receive()
        if message["type"] != "http.request":
            raise ApiError(400, "incomplete request", "the connection was lost")
        parts.append(message.get("body", b""))
        size += len(parts[-1])
        if size > bytes_max:
            raise _body_too_large_error(bytes_max)
        more = message.get("more_body", False)
    whole: list[Message] = [{"type": "http.request", "body": b"".join(parts), "more_body": False}]

    async def receive_again() -> Message:
        return whole.pop() if whole else await receive()

    return receive_again


def _body_too_large_error(bytes_max: int) -> ApiError:
    return ApiError(
        413,
        "the request body is too large",
        f"the limit for this route is {bytes_max} bytes",
        "send a smaller request",
    )


def _status_only(send: Send) -> Send:
    async def send_status(message: Message) -> None:
        if message["type"] == "http.response.start":
            await _send_response(message["status"], {}, b"", send)

    return send_status


async def _reject(error: ApiError, send: Send, *, as_page: bool) -> None:
    if as_page:
        headers = {**error.headers, "Content-Type": "text/html; charset=utf-8"}
        await _send_response(error.status, headers, _SIGN_IN.encode(), send)
    else:
        await _send_response(
            error.status, {**error.headers, "Content-Type": "application/json"}, error.body(), send
        )


async def _send_response(status: int, headers: dict[str, str], body: bytes, send: Send) -> None:
    pairs = [(name.lower().encode(), value.encode("latin-1")) for name, value in headers.items()]
    pairs.append((b"content-length", str(len(body)).encode()))
    await send({"type": "http.response.start", "status": status, "headers": pairs})
    await send({"type": "http.response.body", "body": body})


_SIGN_IN = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark">
<title>ProcGuard: token required</title>
<link rel="icon" href="data:,">
<style>
body { max-width: 30rem; margin: 18vh auto 0; padding: 0 1.25rem; font: 15px/1.5 system-ui, sans-serif; }
h1 { font-size: 1.4rem; }
input, button { padding: .4rem .7rem; font: inherit; }
</style>
<h1>A token is required</h1>
<p>Enter the value of PROCGUARD_TOKEN or web.token. If neither is set, the server logs a generated token at
startup, as part of the dashboard URL.</p>
<form action="/">
<label>Token <input name="token" type="password" required autofocus></label>
<button>Open</button>
</form>
</html>
"""
