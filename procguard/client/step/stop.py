"""Makes ranks stop after the same step, because a rank that exits alone would block the others.

1. A rank sends a stop request to the lighthouse (the quorum server) in its heartbeats and quorum requests.
2. The lighthouse attaches the request to a quorum, so all ranks see it in the same step.
3. The affected replicas finish that step, save a final checkpoint and stop. All other replicas keep training.

``stop_handler`` adds the requests, and calls ``on_step_end``.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from procguard.errors import UsageError
from procguard.wire.messages import Quorum, StopScope

REASON_MAX = 1024
STOP_POLL_S = 0.25
_SCOPES = {"group": StopScope.GROUP, "job": StopScope.JOB}


class StopRequest(NamedTuple):
    """A request to stop gracefully. One with a wider scope sorts higher."""

    scope: StopScope
    reason: str


_NO_REQUEST = StopRequest(StopScope.NONE, "")


def scope_of(name: Literal["group", "job"]) -> StopScope:
    if name not in _SCOPES:
        raise UsageError(f"the stop scope is {name!r}; use 'group' or 'job'")
    return _SCOPES[name]


class StopAgreement:
    """Tracks one rank's stop requests until a quorum confirms one.

    Attributes:
        is_agreed: a stop is confirmed, so the step that just ended was the last.
        scope: whether this replica group or the whole job stops.
    """

    def __init__(self, replica_id: str) -> None:
        self._replica_id = replica_id
        self._requests = {_NO_REQUEST}
        """All requests. A set, so that signal handlers can add to it without a lock."""
        self._quorum: Quorum | None = None
        self._quorum_request = _NO_REQUEST
        self.is_agreed = False
        self.scope = StopScope.NONE
        self.reason = ""

    def request(self, scope: StopScope, reason: str = "") -> None:
        """Add a stop request, which cannot be withdrawn. Safe in any thread or signal handler."""
        self._requests.add(StopRequest(scope, reason[:REASON_MAX]))

    @property
    def requested(self) -> StopRequest:
        """The request to send to the lighthouse.

        ``_NO_REQUEST`` once a stop is confirmed, so that the request is not sent again if training continues.
        """
        return _NO_REQUEST if self.is_agreed else max(self._requests)

    def on_step_end(self, quorum: Quorum, can_stop_alone: bool) -> bool:
        """Return whether this is the step that confirms a stop. Call after every step, committed or not.

        Args:
            can_stop_alone: whether this replica may stop without the lighthouse's confirmation. Pass True if
                the replica has a single rank and the lighthouse is unreachable.
        """
        # A standing quorum is the same object in every step, so search it only once.
        if quorum is not self._quorum:
            self._quorum_request = self._find_request(quorum)
            self._quorum = quorum
        announced = self._quorum_request
        # A single rank blocks no other rank of its replica. A stop of the whole job must still reach the
        # peers, which needs the lighthouse.
        if announced == _NO_REQUEST and can_stop_alone and self.requested.scope is StopScope.GROUP:
            announced = self.requested
        if self.is_agreed or announced.scope is StopScope.NONE:
            return False
        self.is_agreed = True
        self.scope = announced.scope
        self.reason = announced.reason
        return True

    def _find_request(self, quorum: Quorum) -> StopRequest:
        requests = [
            StopRequest(participant.stops, participant.stop_reason)
            for participant in quorum.participants
            if participant.stops is StopScope.JOB or participant.replica_id == self._replica_id
        ]
        return max(requests, default=_NO_REQUEST)
