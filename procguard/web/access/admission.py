"""The web server's access policy: decides whether a request is authorized. Performs no I/O.

- The API token is accepted from any address, as a bearer token or in a cookie.
- With ``trust_loopback``, loopback requests need no token, unless they came through a proxy or have an
  unrecognized ``Host`` header (which may indicate DNS rebinding).
- To prevent CSRF, a request that relies on the cookie or on loopback access must be same-origin.

Wrong tokens are rate limited per address, and repeats of the same wrong token count once. The correct token
is accepted even from a rate-limited address, because a legitimate client may share an address with an
attacker. The rate limit therefore does not stop brute force, so the token must be too long to guess.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple
from urllib.parse import urlsplit

from procguard.web.api_errors import ApiError

TOKEN_ENV_VAR = "PROCGUARD_TOKEN"
UNAUTHENTICATED_PATH = "/healthz"
"""The path that needs no token, because it reveals only that the server is running."""
HTML_PATHS = ("/", "/docs")
"""Paths that accept a ``?token=`` query parameter, which is then moved into a cookie."""
GUESSES_COUNT_MAX = 10
GUESSES_WINDOW_S = 60.0
ADDRESSES_COUNT_MAX = 10_000
PROXY_HEADERS = {
    *("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-forwarded-server"),
    *("x-real-ip", "x-client-ip", "cf-connecting-ip", "true-client-ip"),
}


class RequestInfo(NamedTuple):
    peer: str
    """The client's IP address."""
    method: str
    path: str
    scheme: str
    headers: Mapping[str, str]
    """Keyed by lowercase name."""
    url_token: str = ""
    cookie_token: str = ""


class _Guesses(NamedTuple):
    since: float
    digests: set[bytes]


class Admission:
    """The access policy of one server.

    Args:
        token: The API token.
        own_names: This machine's host names, in addition to ``localhost`` and IP addresses.
        trust_loopback: Whether local processes may omit the token.
    """

    def __init__(self, token: str, own_names: Collection[str] = (), *, trust_loopback: bool = True) -> None:
        self._digest = _digest_of(token)
        self._own_names = {name.lower() for name in own_names}
        self._trust_loopback = trust_loopback
        self._guesses: OrderedDict[str, _Guesses] = OrderedDict()

    def check(self, request: RequestInfo, now: float) -> bool:
        """Authorize a request. Return True if the token is in its URL and must be moved to a cookie.

        Raises:
            ApiError: The request is not allowed.
        """
        if request.path == UNAUTHENTICATED_PATH:
            return False
        is_local = (
            self._trust_loopback and is_loopback(request.peer) and PROXY_HEADERS.isdisjoint(request.headers)
        )
        is_trusted = is_local and self._is_own_host(_host_of(request.headers.get("host", "")))
        if request.url_token and request.method == "GET" and request.path in HTML_PATHS:
            is_valid = self._matches if is_trusted else partial(self._check_token, peer=request.peer, now=now)
            if is_valid(request.url_token):
                return True
        if not is_trusted:
            scheme, _, token = request.headers.get("authorization", "").partition(" ")
            if scheme.lower() == "bearer" and self._check_token(token.strip(), request.peer, now):
                return False
            if not self._check_token(request.cookie_token, request.peer, now):
                raise _unknown_host_error(request) if is_local else _unauthorized_error(request)
        _check_origin(request)
        return False

    def _matches(self, token: str) -> bool:
        """Compare a token in constant time."""
        return hmac.compare_digest(_digest_of(token), self._digest)

    def _check_token(self, token: str, peer: str, now: float) -> bool:
        """Return whether the token is correct. Raises ``ApiError`` (429) after too many wrong guesses."""
        if not token:
            return False
        if self._matches(token):
            return True
        network = _rate_limit_key(peer)
        guesses = self._guesses.get(network)
        if guesses is not None and now - guesses.since >= GUESSES_WINDOW_S:
            del self._guesses[network]
            guesses = None
        if guesses is not None and len(guesses.digests) >= GUESSES_COUNT_MAX:
            wait_s = int(guesses.since + GUESSES_WINDOW_S - now) + 1
            raise ApiError(
                429,
                "too many invalid tokens from this address",
                f"{GUESSES_COUNT_MAX} in {GUESSES_WINDOW_S:g} s",
                f"try again in {wait_s} s with a valid token",
                {"Retry-After": str(wait_s)},
            )
        if guesses is None:
            guesses = self._guesses[network] = _Guesses(now, set())
            if len(self._guesses) > ADDRESSES_COUNT_MAX:
                self._guesses.popitem(last=False)
        guesses.digests.add(_digest_of(token))
        return False

    def _is_own_host(self, host: str) -> bool:
        """Whether ``host`` is an IP address or a name of this machine, which rules out DNS rebinding."""
        if not host or host == "localhost" or host.endswith(".localhost") or host in self._own_names:
            return True
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return False
        return True


def _check_origin(request: RequestInfo) -> None:
    """Reject cross-origin browser requests, except for GET navigations such as a clicked link."""
    origin = request.headers.get("origin")
    if origin is None:
        site = request.headers.get("sec-fetch-site", "none")
        is_link = request.method == "GET" and request.headers.get("sec-fetch-mode") == "navigate"
        if site in ("none", "same-origin") or is_link:
            return
        origin = "another site"
    else:
        try:
            parts = urlsplit(origin)
        except ValueError:
            parts = urlsplit("")
        if parts.netloc and _host_and_port(parts.netloc, parts.scheme) == _host_and_port(
            request.headers.get("host", ""), parts.scheme
        ):
            return
    raise ApiError(
        403,
        f"cross-origin requests from {origin[:200]} are not allowed",
        "the Origin header does not match the Host header",
        "use this server's dashboard; a reverse proxy must preserve the Host header",
    )


def _unknown_host_error(request: RequestInfo) -> ApiError:
    return ApiError(
        403,
        f"unrecognized host name {_host_of(request.headers['host'])[:200]}",
        "the request could be a DNS rebinding attack",
        "use http://localhost with the port, or send the token",
    )


def _unauthorized_error(request: RequestInfo) -> ApiError:
    given = request.url_token or request.cookie_token or request.headers.get("authorization")
    return ApiError(
        401,
        "invalid token" if given else "a token is required",
        "the request comes from another machine, or through a proxy",
        f"set {TOKEN_ENV_VAR} for a launcher, or send the header `Authorization: Bearer TOKEN`; a generated "
        "token is logged at startup",
        {"WWW-Authenticate": "Bearer"},
    )


def _digest_of(token: str) -> bytes:
    return hashlib.sha256(token.encode(errors="surrogateescape")).digest()


def _host_of(netloc: str) -> str:
    if netloc.startswith("["):
        return netloc[1:].partition("]")[0].lower()
    return netloc.partition(":")[0].lower()


def _host_and_port(netloc: str, scheme: str) -> tuple[str, str]:
    rest = netloc.rpartition("]")[2] if netloc.startswith("[") else netloc
    port = rest.partition(":")[2] or ("443" if scheme == "https" else "80")
    return _host_of(netloc), port


@lru_cache(maxsize=1024)
def is_loopback(peer: str) -> bool:
    """Return whether an IP address is a loopback address, including an IPv4-mapped one."""
    try:
        address = ipaddress.ip_address(peer)
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return (mapped or address).is_loopback


def _rate_limit_key(peer: str) -> str:
    """Return the address or network under which a client's wrong tokens are counted.

    IPv6 clients are grouped by /64 prefix, because one client can use many addresses.
    """
    if ":" in peer and "." not in peer:
        with suppress(ValueError):
            return str(ipaddress.ip_network((peer.partition("%")[0], 64), strict=False))
    return peer
