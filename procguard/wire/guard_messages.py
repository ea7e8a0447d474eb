"""Messages between a guard and its workers: those for heartbeats are the lighthouse's, two are their own.

A worker sends ``Hello`` and heartbeats as a trainer does to a lighthouse, with the same messages and
numbers, and the guard answers as a lighthouse does. ``Command`` and ``Answer`` exist only here. No other
protocol of ours uses their numbers, so a frame that goes to the wrong port is refused and never misread.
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
"""The job_id in a worker's Hello; ``replica_id`` there is the worker_id."""
START_VARIABLE = "PROCGUARD_START"
"""Every worker carries it, and so does whatever descends from it: the tokens of the guards above it, each
of one start, with ``:`` between."""
LISTENER = "listener"
"""Stands last, in place of a token, in a listener process's. It outlives its trainer on purpose: it has to
tell the lighthouse of the death, and then ends by itself."""


class Command(NamedTuple):
    """Guard to worker: do this, and say what came of it."""

    number: UInt63
    """Of this command, among all that this guard gives."""
    name: Name
    arguments: Opaque
    """A JSON object."""


class Answer(NamedTuple):
    """Worker to guard: what came of a command."""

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
