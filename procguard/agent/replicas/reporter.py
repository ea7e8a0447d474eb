"""Reports this node's replica groups to the lighthouse (the quorum server), and receives the job's status."""

from __future__ import annotations

import time
from contextlib import suppress

from procguard.agent.replicas.core import Supervision
from procguard.errors import ProtocolError
from procguard.transport.base import MemberTransport
from procguard.wire.codec import decode, encode
from procguard.wire.legacy import LIGHTHOUSE_PROBE
from procguard.wire.outcome_messages import LaunchStatus
from procguard.wire.snapshot_messages import Snapshot

ANSWER_WAIT_S = 0.05
RECONNECT_S = 2.5
RECEIVE_MAX = 100
LEGACY_PROBE_THRESHOLD = 3
"""If the lighthouse answers this many status requests while ignoring all reports, assume that it is old.

Old versions ignore reports, but all versions answer status requests (*probes*). ``Reporter`` sends both, to
distinguish an old lighthouse from an unreachable one.
"""


class Reporter:
    """A connection to the lighthouse that never blocks for longer than ``ANSWER_WAIT_S``."""

    def __init__(self, transport: MemberTransport) -> None:
        self._transport = transport
        self._received_at = time.monotonic()
        self._has_received_status = False
        self._probes_answered = 0

    @property
    def has_received_status(self) -> bool:
        return self._has_received_status

    def exchange(self, supervision: Supervision) -> None:
        """Send a report to the lighthouse, and pass the replies to the ``supervision`` state machine."""
        if self._probes_answered >= LEGACY_PROBE_THRESHOLD:
            supervision.mark_lighthouse_legacy()
            return
        if time.monotonic() - self._received_at > RECONNECT_S:
            self._received_at = time.monotonic()
            self._transport.reconnect()
        self._transport.send(encode(supervision.report()))
        if not self._has_received_status:
            self._transport.send(LIGHTHOUSE_PROBE)
        self._transport.wait(ANSWER_WAIT_S)
        for frame in self._transport.receive(RECEIVE_MAX):
            now = self._received_at = time.monotonic()
            with suppress(ProtocolError):
                if isinstance(message := decode(frame), LaunchStatus):
                    self._has_received_status = True
                    supervision.receive(message, now)
                elif isinstance(message, Snapshot) and not self._has_received_status:
                    self._probes_answered += 1

    def close(self) -> None:
        if time.monotonic() - self._received_at > 10 * ANSWER_WAIT_S or not self._has_received_status:
            self._transport.reconnect()  # discard unsent reports so that close() does not block
        self._transport.close()
