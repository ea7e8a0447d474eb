"""The wire format between the CLI and a guard (the process supervisor): one JSON object per line.

::

    request:  {"verb": "<command>", "args": {...}}
    success:  {"ok": true, "result": ...}
    error:    {"ok": false, "error": "<message>", "usage": <true if the request was invalid>}

Each request gets exactly one response, and a connection can be reused. The server never pushes updates, so it
buffers at most one response for a stalled client. For debugging, ``socat`` works as a client.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from procguard.errors import GuardError, ProtocolError, UsageError

REQUEST_BYTES_MAX = 256 << 10
"""Enough for the names of a few thousand workers."""
RESPONSE_BYTES_MAX = 16 << 20
"""Enough for the status of about twenty thousand workers."""
RECV_CHUNK_BYTES = 64 << 10


class Request(NamedTuple):
    """A parsed request. Its verb and arguments have not been validated yet."""

    verb: str
    args: dict[str, Any]


def request_line(verb: str, args: Mapping[str, object]) -> bytes:
    """Encode a request. Raises ``UsageError`` if it exceeds the size limit."""
    line = _encode_line({"verb": verb, "args": args})
    if len(line) > REQUEST_BYTES_MAX:
        raise UsageError(
            f"{verb}: the request is too large ({len(line)} bytes); specify fewer workers, or use --all"
        )
    return line


def read_request(line: bytes) -> Request:
    """Parse a request from an untrusted line. Raises ``UsageError`` if it is malformed."""
    try:
        request = _parse_json_object(line)
    except ProtocolError as error:
        raise UsageError(f'{error}; a request is {{"verb": "status", "args": {{}}}} on one line') from None
    verb = request.get("verb")
    args = request.get("args", {})
    if not isinstance(verb, str):
        raise UsageError('a request requires a "verb" string, such as {"verb": "status"}')
    if not isinstance(args, dict):
        raise UsageError(f'{verb[:40]}: "args" must be an object, such as {{"ids": ["w1"]}}')
    if unknown := sorted(request.keys() - {"verb", "args"}):
        raise UsageError(
            f'{verb[:40]}: unknown key {unknown[0][:40]!r}; a request has "verb" and "args" only'
        )
    return Request(verb, args)


def result_line(result: object) -> bytes:
    """Encode a successful response, or an error response if the result is too large."""
    line = _encode_line({"ok": True, "result": result})
    if len(line) > RESPONSE_BYTES_MAX:
        return error_line(
            f"the response is too large ({len(line)} bytes, limit {RESPONSE_BYTES_MAX}); request fewer items",
            True,
        )
    return line


def error_line(error: str, usage: bool) -> bytes:
    """Encode an error response. ``usage`` is true if the request itself was invalid."""
    return _encode_line({"ok": False, "error": error, "usage": usage})


def read_response(line: bytes) -> Any:
    """Return the result in a guard's response.

    Raises:
        UsageError: the guard rejected the request as invalid.
        GuardError: the command failed.
        ProtocolError: the line is not a valid response.
    """
    answer = _parse_json_object(line)
    if answer.get("ok") is True and "result" in answer:
        return answer["result"]
    error = answer.get("error")
    if answer.get("ok") is not False or not isinstance(error, str):
        raise ProtocolError(f"not a guard response: {line[:80]!r}")
    raise UsageError(error) if answer.get("usage") is True else GuardError(error)


def _encode_line(content: Mapping[str, object]) -> bytes:
    """Encode one line of JSON. Non-ASCII is escaped, so even unpaired surrogates can be sent."""
    return json.dumps(content, separators=(",", ":"), default=str).encode() + b"\n"


def _parse_json_object(line: bytes) -> dict[str, Any]:
    try:
        content = json.loads(line)
    except (ValueError, RecursionError):  # invalid UTF-8 or JSON, a huge number, or deep nesting
        raise ProtocolError(f"not a JSON object: {line[:80]!r}") from None
    if not isinstance(content, dict):
        raise ProtocolError(f"not a JSON object: {line[:80]!r}")
    return content


def lines(receive: Callable[[int], bytes], bytes_max: int) -> Iterator[bytes]:
    """Yield complete lines, without newlines, from the chunks that ``receive`` returns until EOF.

    Raises:
        ProtocolError: a line is longer than ``bytes_max``.
    """
    line = bytearray()
    while piece := receive(RECV_CHUNK_BYTES):
        parts = piece.split(b"\n")
        for number, part in enumerate(parts, 1):
            line += part
            if len(line) >= bytes_max:
                raise ProtocolError(f"a line of more than {bytes_max} bytes")
            if number < len(parts):
                yield bytes(line)
                line.clear()
