"""Checks the public keys of connecting clients against an allow-list.

This is a handler for ZAP, the ZeroMQ Authentication Protocol (http://rfc.zeromq.org/spec/27). libzmq sends it
a request during each CURVE handshake, and stalls the connection until it replies. The handler runs in the
server's main loop, because a separate thread could hang or complicate forking. It keeps no state for rejected
clients.

libzmq authenticates a connection only once. To enforce later revocations, the handler sets the connection's
ZAP user ID to the client's public key, which the transport checks on incoming messages.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import zmq

from procguard.transport.zmq.keys import KeyIdentity, KeyLookup, fingerprint
from procguard.transport.zmq.sockets import Context, Socket

ENDPOINT = "inproc://zeromq.zap.01"
GUEST_DOMAIN = b"procguard-guests"
"""The ZAP domain of a socket that also accepts unlisted keys.

A lighthouse uses it for *guests*, which lack the job's key and may make read-only queries, as for the status.
"""
_REQUEST_PARTS = 7
# Positions in a ZAP request, which begins with the version and the request ID.
_DOMAIN = 2
_ADDRESS = 3
_MECHANISM = 5
_PUBLIC_KEY = 6
_NOBLOCK = int(zmq.NOBLOCK)


class RefusedKey(NamedTuple):
    """The key fingerprint and IP address of a rejected client."""

    fingerprint: str
    address: str


class Authenticator:
    """The ZAP handler. Create it before binding any socket of its context."""

    def __init__(self, context: Context, allowed: KeyLookup) -> None:
        self._allowed = allowed
        self.socket: Socket = context.socket(zmq.REP)
        self.socket.set(zmq.LINGER, 0)
        self.socket.bind(ENDPOINT)
        self.reload_result = ""
        """A log message about the last allow-list reload. The caller clears it after reading it."""

    def serve(self, count_max: int) -> list[RefusedKey]:
        """Answer pending requests, and return the rejected keys. Never blocks."""
        refused: list[RefusedKey] = []
        with suppress(zmq.Again):
            for _ in range(count_max):
                request = self.socket.recv_multipart(_NOBLOCK)
                version, request_id = (*request, b"", b"")[:2]
                is_curve = len(request) == _REQUEST_PARTS and request[_MECHANISM] == b"CURVE"
                public = request[_PUBLIC_KEY].hex() if is_curve else ""
                is_admitted = self._look_up(public) or (is_curve and request[_DOMAIN] == GUEST_DOMAIN)
                status, text = (b"200", b"") if is_admitted else (b"400", b"key not listed")
                user = public.encode() if is_admitted else b""
                self.socket.send_multipart([version, request_id, status, text, user, b""], _NOBLOCK)
                if not is_admitted:
                    address = request[_ADDRESS].decode("ascii", "replace") if len(request) > _ADDRESS else "?"
                    refused.append(RefusedKey(fingerprint(public), address))
        return refused

    def find(self, public: str) -> KeyIdentity | None:
        return self._allowed.find(public)

    def refresh(self) -> bool:
        """Reload the allow-list if it has changed. If so, set ``reload_result`` and return True."""
        reload_result = self._allowed.refresh()
        self.reload_result = reload_result or self.reload_result
        return bool(reload_result)

    def _look_up(self, public: str) -> KeyIdentity | None:
        """Look up a key, reloading the allow-list on a miss in case the key was just added."""
        listed = self._allowed.find(public)
        if listed is None and self.refresh():
            listed = self._allowed.find(public)
        return listed

    def close(self) -> None:
        self.socket.close(linger=0)
