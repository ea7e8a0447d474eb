"""A client for querying a lighthouse (the quorum server) without joining a job.

A *snapshot* is the lighthouse's status report on its jobs and their replicas.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing
from enum import IntEnum
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from procguard.env import (
    LIGHTHOUSE_PORT,
    Address,
    Variable,
    found_in,
    parse_address,
    parse_path,
    parse_seconds,
)
from procguard.errors import ConfigError, LighthouseError, LighthouseUnreachable, ProtocolError, UsageError
from procguard.transport.base import MemberTransport
from procguard.transport.zmq.handshakes import Access, probe_access
from procguard.transport.zmq.job_keys import new_guest_key
from procguard.transport.zmq.key_files import find_interactive_key, read_member
from procguard.transport.zmq.keys import VARIABLE as KEYS_VARIABLE
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import decode, encode, try_decode
from procguard.wire.messages import Cause, Divergence, Incarnation, QuorumId
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest

T = TypeVar("T")
VARIABLE = "PROCGUARD_LIGHTHOUSE"
RECONNECT_AFTER_S = 1.0
"""How long to wait for a response before reconnecting."""
FRAMES_MAX = 1_000


class Target(NamedTuple):
    """A lighthouse to connect to. ``origin`` names the address's source, such as "from --lighthouse"."""

    address: Address
    origin: str
    keys: MemberKeys | None = None


class Observer:
    """A request/response client that reconnects if the lighthouse is silent for ``reconnect_s`` seconds.

    Call ``request`` to block, or ``send`` and ``receive`` from an event loop. The ``read`` callback decodes
    each received frame, and returns None to skip it.
    """

    def __init__(self, transport: MemberTransport, reconnect_s: float = 3.0) -> None:
        self.transport = transport
        self._reconnect_s = reconnect_s
        self._reconnect_at = inf
        self.unanswered_since = inf
        """When the oldest unanswered request was sent, in monotonic seconds."""

    def send(self, message: Message) -> None:
        """Send a request without blocking."""
        now = time.monotonic()
        if now >= self._reconnect_at:
            self._reconnect_at = inf
            self.transport.reconnect()  # if the host name has several addresses, this may try another one
        self._reconnect_at = min(self._reconnect_at, now + self._reconnect_s)
        self.unanswered_since = min(self.unanswered_since, now)
        self.transport.send(encode(message))

    def receive(self, read: Callable[[bytes], T | None]) -> list[T]:
        """Return the responses that have arrived, oldest first, without blocking."""
        responses = [reply for reply in map(read, self.transport.receive(FRAMES_MAX)) if reply is not None]
        if responses:
            self.unanswered_since = inf
            self._reconnect_at = inf
        return responses

    def request(self, message: Message, read: Callable[[bytes], T | None], timeout_s: float) -> T | None:
        """Resend a request until a response arrives. Return None on timeout."""
        deadline = time.monotonic() + timeout_s
        while (left_s := deadline - time.monotonic()) > 0:
            self.send(message)
            self.transport.wait(min(left_s, self._reconnect_s))
            if responses := self.receive(read):
                return responses[0]
        return None

    def close(self) -> None:
        """Close the transport without waiting for unsent requests."""
        if self.unanswered_since < inf:
            self.transport.reconnect()  # drops the unsent requests
        self.transport.close()


def read_snapshot(frame: bytes) -> Snapshot | None:
    message = try_decode(frame)
    return message if isinstance(message, Snapshot) else None


def find(flag: str | None, keys: str | None = None) -> Target:
    """Resolve the lighthouse's address and keys from CLI options, then the environment, then defaults.

    ``flag`` and ``keys`` are the values of ``--lighthouse`` and ``--keys``. Raises ``UsageError`` if a value
    is invalid.
    """
    member_keys = _load_keys(keys)
    if flag:
        return Target(parsed("--lighthouse", parse_address, flag), "from --lighthouse", member_keys)
    configured = Variable(VARIABLE, parse_address).read(os.environ)
    if isinstance(configured, Address):
        return Target(configured, f"from {found_in(VARIABLE)}", member_keys)
    default = Address("localhost", LIGHTHOUSE_PORT)
    return Target(default, f"the default, as {VARIABLE} is not set", member_keys)


def _load_keys(flag: str | None) -> MemberKeys | None:
    origin = "--keys" if flag else KEYS_VARIABLE
    path = parsed(origin, parse_path, flag) if flag else Variable(KEYS_VARIABLE, parse_path).read(os.environ)
    if not isinstance(path, Path):
        return None
    try:
        return read_member(find_interactive_key(path))
    except ConfigError as error:
        raise ConfigError(f"{origin}: {error}") from None


def ask(target: Target, job_id: str, timeout_s: float) -> Snapshot:
    """Fetch a snapshot of one job, or of all jobs if ``job_id`` is empty.

    Raises:
        LighthouseUnreachable: There was no response in time.
        LighthouseError: This ProcGuard version cannot decode the response.
    """
    return exchange(target, SnapshotRequest(job_id), partial(_decode_snapshot, target.address), timeout_s)


def reading_keys(address: Address, keys: MemberKeys | None = None) -> MemberKeys | None:
    """Return ``keys``. Without any, return a guest's if the lighthouse requires a job key.

    Such a lighthouse accepts only encrypted connections. A *guest* key is made on the spot, and can only
    read.
    """
    if keys is None and probe_access(address.host, address.port) is Access.JOB_KEY:
        return new_guest_key()
    return keys


def exchange(target: Target, question: Message, read: Callable[[bytes], T | None], timeout_s: float) -> T:
    """Run ``Observer.request`` on a new connection. Raises ``LighthouseUnreachable`` on timeout."""
    address = target.address
    deadline = time.monotonic() + timeout_s
    transport = ZmqMemberTransport(address.host, address.port, reading_keys(address, target.keys))
    left_s = max(deadline - time.monotonic(), timeout_s / 2)
    with closing(Observer(transport, RECONNECT_AFTER_S)) as observer:
        if (answer := observer.request(question, read, left_s)) is not None:
            return answer
    problem = transport.explain()
    if problem:
        raise LighthouseUnreachable(f"No response from {address} ({target.origin}): {problem}")
    raise LighthouseUnreachable(
        f"No lighthouse responded at {address} ({target.origin}) within {timeout_s:g} s. Check that "
        "procguard-lighthouse is running on that port and, if it is remote, that it was started "
        f"with --bind. To use another address, set --lighthouse or {VARIABLE}"
    )


def _decode_snapshot(address: Address, frame: bytes) -> Snapshot:
    try:
        answer = decode(frame)
    except ProtocolError as error:
        raise LighthouseError(
            f"{address} sent a response that this version of procguard cannot decode: {error}"
        ) from None
    if not isinstance(answer, Snapshot):
        raise LighthouseError(f"{address} responded with {type(answer).__name__} instead of Snapshot")
    return answer


def as_json(value: Any) -> Any:
    """Make a message JSON-serializable: named tuples become dicts, and enums and IDs become strings."""
    if isinstance(value, (Incarnation, QuorumId)):
        return str(value)
    if isinstance(value, IntEnum):
        return value.name.lower()
    if isinstance(value, (Cause, Divergence)):
        stated = {
            key: item for key, item in _fields(value).items() if (key, item) != ("leave_reason", "unstated")
        }
        return {**stated, "words": str(value)}
    if isinstance(value, Snapshot):
        return {**_fields(value), "counters": {counter.name: counter.value for counter in value.counters}}
    if hasattr(value, "_fields"):
        return _fields(value)
    if isinstance(value, tuple):
        return [as_json(item) for item in value]
    return value


def _fields(record: Any) -> dict[str, Any]:
    return {name: as_json(item) for name, item in zip(record._fields, record, strict=True)}


def timeout_of(text: str) -> float:
    """Parse ``--timeout`` as seconds. Raises ``UsageError``."""
    return parsed("--timeout", parse_seconds, text).total_seconds()


def parsed(flag: str, parse: Callable[[str], T], text: str) -> T:
    """Parse an option's value, and prefix any ``UsageError`` with the option's name."""
    try:
        return parse(text)
    except UsageError as error:
        raise UsageError(f"{flag}: {error}") from None
