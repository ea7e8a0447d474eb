"""Nearly valid requests and replies of the guard's control protocol, for ``stress.fuzz.codec``.

The guard must either perform a request or reject it as a usage error. The client must either parse a reply or
reject it. Any other outcome is a failure.
"""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any

from procguard.errors import GuardError, ProtocolError, UsageError
from procguard.guard.control.api import VERBS, dispatch_request
from procguard.guard.control.protocol import (
    error_line,
    lines,
    read_request,
    read_response,
    request_line,
    result_line,
)
from procguard.guard.control.snapshot import GuardSnapshot, GuardState, GuardStatus
from procguard.process.log_offsets import LogPart

LINE_BYTES_MAX = 4096
ERROR_CHARACTERS_MAX = 5_000
EDITS_MAX = 3
KEYS = ("ids", "id", "force", "signal", "count", "after_seq", "all", "")
EDGE_VALUES: tuple[object, ...] = (
    *(None, True, False, 0, -1, 1 << 80, 0.5, float("nan"), float("inf"), "", "w0", "w\ud800", "\x00"),
    *("SIGKILL", "9", "-1", "²", [], ["w0"], ["w0", "w0"], ["w9"], [["w0"]], {}, {"w0": {}}, "x" * 300),
)


class StubGuard:
    """A stub guard with two workers."""

    def status(self) -> GuardSnapshot:
        return GuardSnapshot(GuardStatus(1, 2.5, "guard.yaml", GuardState.RUNNING), (), None)

    def worker_ids(self) -> Sequence[str]:
        return ["w0", "w1"]

    def start(self, ids: Sequence[str]) -> Mapping[str, bool]:
        return dict.fromkeys(ids, True)

    def stop(self, ids: Sequence[str], force: bool) -> Mapping[str, bool]:
        return dict.fromkeys(ids, force)

    def restart(self, ids: Sequence[str]) -> Mapping[str, bool]:
        return dict.fromkeys(ids, True)

    def kill(self, ids: Sequence[str], signal: int) -> Mapping[str, bool]:
        return dict.fromkeys(ids, signal > 0)

    def reload(self) -> Mapping[str, Any]:
        return {"workers": {"w0": "unchanged"}}

    def log_paths(self, id: str) -> Mapping[str, str]:
        return {"stdout": id}

    def read_log(self, id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        return LogPart(0, b"", 0)

    def tasks(self) -> Mapping[str, Any]:
        return {"workers": {}, "queue": []}

    def events(self, after_seq: int | None, count: int) -> Sequence[Mapping[str, Any]]:
        return [{"seq": after_seq or 0, "count": count}]

    def failures(self, count: int) -> Sequence[Mapping[str, Any]]:
        return [{"id": "w0", "count": count}]

    def failure(self, failure_id: str) -> Mapping[str, Any]:
        return {"id": failure_id}


def hostile(rng: Random) -> bytes:
    """Return a line that may have invalid values or bytes."""
    make = rng.choice((_request, _request, _answer))
    line = bytearray(make(rng))
    for _ in range(rng.choice((0, 0, 1, EDITS_MAX))):
        _edit(line, rng)
    return bytes(line)


def _request(rng: Random) -> bytes:
    args = {rng.choice(KEYS): rng.choice(EDGE_VALUES) for _ in range(rng.randrange(3))}
    verb = rng.choice([*VERBS]) if rng.random() < 0.9 else rng.choice(EDGE_VALUES)
    content: dict[str, object] = {
        "verb": verb,
        "args": args if rng.random() < 0.9 else rng.choice(EDGE_VALUES),
    }
    if rng.random() < 0.1:
        content[rng.choice(KEYS)] = rng.choice(EDGE_VALUES)
    return json.dumps(content).encode() + b"\n"


def _answer(rng: Random) -> bytes:
    makers: tuple[Callable[[], bytes], ...] = (
        lambda: result_line(rng.choice(EDGE_VALUES)),
        lambda: error_line(str(rng.choice(EDGE_VALUES)), rng.random() < 0.5),
        lambda: (
            json.dumps(
                {"ok": rng.choice(EDGE_VALUES), "result": 1, "error": rng.choice(EDGE_VALUES)}
            ).encode()
            + b"\n"
        ),
    )
    return rng.choice(makers)()


def _edit(line: bytearray, rng: Random) -> None:
    at = rng.randrange(len(line) + 1)
    match rng.randrange(4):
        case 0:
            line[at : at + 1] = bytes([rng.randrange(256)])
        case 1:
            line[at:at] = rng.choice((b"\n", b'"', b"[" * 2000, b"{" * 20, b"9" * 4500, b"\\ud800", b"\xff"))
        case 2:
            del line[at:]
        case _:
            line[at:at] = line[: rng.randrange(len(line) + 1)]


def judge(payload: bytes) -> bool:
    """Return whether a request was performed. Unexpected exceptions from either side propagate."""
    done = False
    with contextlib.suppress(ProtocolError):  # the line exceeds the length limit
        for line in lines(io.BytesIO(payload).read, LINE_BYTES_MAX):
            done |= _is_done(line)
            with contextlib.suppress(UsageError, GuardError, ProtocolError):
                read_response(line)
    return done


def _is_done(line: bytes) -> bool:
    try:
        request = read_request(line)
        result = dispatch_request(StubGuard(), request)
    except UsageError as error:
        assert len(str(error)) <= ERROR_CHARACTERS_MAX, "the error text is too long"
        return False
    assert read_request(request_line(*request)) == request, "the request changed in a round trip"
    answer = result_line(result)
    assert result_line(read_response(answer)) == answer, "the answer changed in a round trip"
    return True
