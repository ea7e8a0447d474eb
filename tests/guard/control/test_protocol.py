"""Encoding and parsing of the messages between the guard (ProcGuard's process supervisor) and its clients.

Each request and each response is one line of JSON.
"""

from __future__ import annotations

import io
import json

import pytest

from procguard.errors import GuardError, ProtocolError, UsageError
from procguard.guard.control.protocol import (
    REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    Request,
    error_line,
    lines,
    read_request,
    read_response,
    request_line,
    result_line,
)


def test_request_is_unchanged_after_encoding_and_parsing() -> None:
    line = request_line("stop", {"ids": ["w\udc80", "ü"], "force": True})
    assert line.endswith(b"\n")
    assert line.isascii()
    assert read_request(line) == Request("stop", {"ids": ["w\udc80", "ü"], "force": True})
    assert read_request(b'{"verb": "status"}') == Request("status", {})


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"", "not a JSON object"),
        (b"\xff\xfe", "not a JSON object"),
        (b"GET / HTTP/1.1", "not a JSON object: b'GET / HTTP/1.1'; a request is"),
        (b"[" * 100_000, "not a JSON object"),
        (b"[1]", "not a JSON object"),
        (b"9" * 10_000, "not a JSON object"),
        (b'{"args": {}}', '"verb" string'),
        (b'{"verb": 3}', '"verb" string'),
        (b'{"verb": "stop", "args": []}', 'stop: "args" must be an object'),
        (b'{"verb": "stop", "arg": {}}', "stop: unknown key 'arg'"),
    ],
)
def test_malformed_request_raises_a_usage_error_with_a_short_explanation(line: bytes, message: str) -> None:
    with pytest.raises(UsageError) as error:
        read_request(line)
    assert message in str(error.value)
    assert len(str(error.value)) < 250


def test_encoding_an_oversized_request_raises_a_usage_error() -> None:
    with pytest.raises(UsageError, match="--all"):
        request_line("stop", {"ids": ["w" * REQUEST_BYTES_MAX]})


def test_parsing_an_encoded_response_returns_its_result_or_raises_its_error() -> None:
    assert read_response(result_line({"w0": True})) == {"w0": True}
    assert read_response(result_line(None)) is None
    with pytest.raises(UsageError, match="no worker"):
        read_response(error_line("no worker", True))
    with pytest.raises(GuardError, match="the disk is full"):
        read_response(error_line("the disk is full", False))


def test_oversized_result_is_encoded_as_an_error_response() -> None:
    line = result_line("x" * RESPONSE_BYTES_MAX)
    with pytest.raises(UsageError, match="too large"):
        read_response(line)


@pytest.mark.parametrize(
    "response", [{}, {"ok": True}, {"ok": False}, {"ok": 1, "result": 1}, {"ok": False, "error": 3}]
)
def test_response_with_missing_or_mistyped_fields_raises_a_protocol_error(
    response: dict[str, object],
) -> None:
    with pytest.raises(ProtocolError, match="not a guard response"):
        read_response(json.dumps(response).encode())


@pytest.mark.parametrize("size", [1, 2, 5, 100])
def test_lines_are_reassembled_from_any_chunk_size(size: int) -> None:
    stream = io.BytesIO(b"one\n\ntwo\nhalf")
    assert list(lines(lambda _: stream.read(size), 100)) == [b"one", b"", b"two"]


@pytest.mark.parametrize("content", [b"x" * 10, b"x" * 10 + b"\n", b"x" * 11])
def test_oversized_line_is_rejected(content: bytes) -> None:
    found = lines(io.BytesIO(b"short\n" + content).read, 10)
    assert next(found) == b"short"
    with pytest.raises(ProtocolError, match="a line of more than 10 bytes"):
        next(found)
