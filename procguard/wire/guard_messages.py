"""Messages between a guard and its workers.

A kind number identifies a message's type on the wire. The guard reuses the lighthouse's ``Hello`` and
heartbeat exchange, with the same kind numbers. ``Command`` and ``Answer`` have kind numbers that no other
ProcGuard protocol uses, so a frame sent to the wrong port is rejected instead of misread.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.codec import Codec
from procguard.wire.messages import (
    Heartbeat,
    Hello,
    HelloWanted,
    Name,
    Opaque,
    Rejected,
    Text,
    Token,
    UInt63,
    Welcome,
)
from procguard.wire.protocol import KIND_OF, PROTOCOL_VERSION

JOB = "guard"
"""The ``job_id`` in a worker's Hello. The Hello's ``replica_id`` is the worker ID."""
START_VARIABLE = "PROCGUARD_START"
"""The environment variable that tags every worker and its descendants.

A guard adds a unique token each time it starts a worker. If guards are nested, the variable holds one token
per guard, separated by ``:``.
"""
LISTENER = "listener"
"""The last token of ``START_VARIABLE`` in the environment of a listener (a trainer's monitor process).

This token keeps a guard from killing the listener as an orphan. A listener deliberately outlives its trainer
to report the exit to the lighthouse, and then exits.
"""


class Command(NamedTuple):
    """Guard to worker: run a command and report the result."""

    number: UInt63
    """Unique among this guard's commands."""
    name: Name
    arguments: Opaque
    """A JSON object."""


class Answer(NamedTuple):
    """Worker to guard: the result of a command."""

    token: Token
    number: UInt63
    ok: bool
    result: Opaque
    """JSON; empty unless ``ok``."""
    error: Text


FromWorker = Hello | Heartbeat | Answer
FromGuard = Welcome | Rejected | HelloWanted | Command
GuardMessage = FromWorker | FromGuard

GUARD_KINDS: dict[int, type[GuardMessage]] = {
    KIND_OF[Hello]: Hello,
    KIND_OF[Heartbeat]: Heartbeat,
    64: Answer,
    KIND_OF[Welcome]: Welcome,
    KIND_OF[Rejected]: Rejected,
    KIND_OF[HelloWanted]: HelloWanted,
    65: Command,
}
GUARD: Codec[GuardMessage] = Codec(PROTOCOL_VERSION, GUARD_KINDS, peer_level=0)
