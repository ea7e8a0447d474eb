"""Makes ranks stop after the same step, because a rank that exits alone would block the others.

A rank sends its stop request to the lighthouse in a heartbeat. The lighthouse includes the request in the
quorum of a step, so all members see it in the same step. The replicas that are asked to stop do so after that
step. The next quorum does not wait for them to write their final checkpoint. This module does no I/O.
"""

from __future__ import annotations

from typing import Literal

from procguard.errors import UsageError
from procguard.wire.messages import Quorum, StopScope

REASON_MAX = 1024
"""The maximum length of a reason that is sent to peers, in characters."""
_SCOPES = {"group": StopScope.GROUP, "job": StopScope.JOB}
_NO_REQUEST = (StopScope.NONE, "")


def scope_of(name: Literal["group", "job"]) -> StopScope:
    """Return the scope with this name. Raises ``UsageError`` if there is none."""
    if name not in _SCOPES:
        raise UsageError(f"the stop scope is {name!r}; use 'group' or 'job'")
    return _SCOPES[name]


class StopAgreement:
    """One rank's stop requests, and whether a quorum has agreed on one.

    Attributes:
        is_agreed: the step that just ended was the final one.
        scope: whether this replica group or the whole job stops.
        reason: the reason given with the request, if any.
    """

    def __init__(self, replica_id: str) -> None:
        self._replica_id = replica_id
        self._requests = {_NO_REQUEST}
        """The (scope, reason) pairs of all requests. A signal handler can safely add to this set."""
        self._quorum: Quorum | None = None
        self._announced = _NO_REQUEST
        """The stop request in ``_quorum``. Cached, because many steps reuse one quorum."""
        self.is_agreed = False
        self.scope = StopScope.NONE
        self.reason = ""

    def request(self, scope: StopScope, reason: str = "") -> None:
        """Add a stop request, which cannot be withdrawn. Safe in any thread or signal handler."""
        self._requests.add((scope, reason[:REASON_MAX]))

    @property
    def requested(self) -> tuple[StopScope, str]:
        """The scope and reason of the pending request.

        Empty once the stop is agreed, so that the request is not sent again if training continues.
        """
        return _NO_REQUEST if self.is_agreed else max(self._requests)

    def step_over(self, quorum: Quorum, is_alone: bool) -> bool:
        """Record the end of a step, committed or not. Returns True the first time a stop is agreed.

        Args:
            is_alone: the lighthouse is unreachable and this replica has one rank, so it needs no agreement.
        """
        if quorum is not self._quorum:
            self._quorum, self._announced = quorum, self._announced_in(quorum)
        announced = self._announced
        if announced == _NO_REQUEST and is_alone and self.requested[0] is StopScope.GROUP:
            announced = self.requested
        if self.is_agreed or announced[0] is StopScope.NONE:
            return False
        self.is_agreed, (self.scope, self.reason) = True, announced
        return True

    def _announced_in(self, quorum: Quorum) -> tuple[StopScope, str]:
        """Return the scope and reason of the quorum's stop request for this replica.

        A request to stop the job takes precedence over a request to stop the group.
        """
        requests = [
            (participant.stops, participant.stop_reason)
            for participant in quorum.participants
            if participant.stops is StopScope.JOB or participant.replica_id == self._replica_id
        ]
        return max(requests, default=_NO_REQUEST)
