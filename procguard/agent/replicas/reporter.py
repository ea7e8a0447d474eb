"""Sends a launcher's reports to the lighthouse, and receives the job's status in return."""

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
PROBES_UNTIL_OLDER = 3
"""A lighthouse that has answered this many probes but no report is considered to be an older release.

A probe is a status request that every release answers. Older releases keep no job records and ignore reports.
"""


class Reporter:
    """One launcher's connection. It never blocks for longer than ``ANSWER_WAIT_S``."""

    def __init__(self, transport: MemberTransport) -> None:
        self._transport = transport
        self._received_at = time.monotonic()
        self._has_record = False
        self._probes_answered = 0

    @property
    def is_answered(self) -> bool:
        """Whether the lighthouse has ever answered a report."""
        return self._has_record

    def exchange(self, supervision: Supervision) -> None:
        """Send the launcher's current report, and give ``supervision`` each job status that has arrived."""
        if self._probes_answered >= PROBES_UNTIL_OLDER:
            supervision.lighthouse_is_older()
            return
        if time.monotonic() - self._received_at > RECONNECT_S:
            self._received_at = time.monotonic()
            self._transport.reconnect()
        self._transport.send(encode(supervision.report()))
        if not self._has_record:
            self._transport.send(LIGHTHOUSE_PROBE)
        self._transport.wait(ANSWER_WAIT_S)
        for frame in self._transport.receive(RECEIVE_MAX):
            now = self._received_at = time.monotonic()
            with suppress(ProtocolError):
                if isinstance(message := decode(frame), LaunchStatus):
                    self._has_record = True
                    supervision.receive(message, now)
                elif isinstance(message, Snapshot) and not self._has_record:
                    self._probes_answered += 1

    def close(self) -> None:
        if time.monotonic() - self._received_at > 10 * ANSWER_WAIT_S or not self._has_record:
            self._transport.reconnect()  # drops undelivered reports, for which close() would wait
        self._transport.close()
