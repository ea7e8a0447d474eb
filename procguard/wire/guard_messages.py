"""Messages between a guard (ProcGuard's process supervisor) and its workers.

Workers register and send heartbeats with the same messages that replicas send to the lighthouse (the quorum
server). ``Command`` and ``Answer`` have type codes that no other ProcGuard protocol uses, so they are
rejected rather than misread if they reach the wrong port.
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

GUARD_JOB_ID = "guard"
"""Workers register with this ``job_id``, and with their worker ID as ``replica_id``."""
PROCESS_TAGS_VARIABLE = "PROCGUARD_START"
"""The environment variable that tags every worker and its descendants.

A guard appends a unique tag each time it starts a worker. Nested guards each append one, separated by ``:``.
"""
LISTENER_TAG = "listener"
"""Appended to ``PROCESS_TAGS_VARIABLE`` for a listener, the helper process that monitors a trainer.

A listener outlives its trainer in order to report the exit. The tag keeps the guard from killing it as an
orphan.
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
