"""A stop that all agree on: a rank that ends alone leaves the others hanging, so all end after the same step.

The wish of one goes to the lighthouse with a heartbeat, and comes to all with the quorum of a step. Everybody
in that quorum reads the same, and stops once the step is over. The next quorum forms without them, however
long their last checkpoint takes. Pure.
"""

from __future__ import annotations

from typing import Literal

from procguard.errors import UsageError
from procguard.wire.messages import Quorum, StopScope

REASON_MAX = 1024
"""Characters of a reason that are told to others."""
_SCOPES = {"group": StopScope.GROUP, "job": StopScope.JOB}
_NOTHING = (StopScope.NONE, "")


def scope_of(name: Literal["group", "job"]) -> StopScope:
    """By its name. Raises ``UsageError`` for another one."""
    if name not in _SCOPES:
        raise UsageError(f"the stop scope is {name!r}; use 'group' or 'job'")
    return _SCOPES[name]


class StopAgreement:
    """One rank's stop requests, and whether a quorum has agreed on one.

    Attributes:
        is_agreed: the last step was the last one.
        scope: what stops after it.
        reason: why, as far as anybody has said.
    """

    def __init__(self, replica_id: str) -> None:
        self._replica_id = replica_id
        self._wishes = {_NOTHING}
        """With their reasons. Only ever added to, which no signal can come between."""
        self._quorum: Quorum | None = None
        self._said = _NOTHING
        """The stop request in ``_quorum``. Cached, because many steps reuse one quorum."""
        self.is_agreed = False
        self.scope = StopScope.NONE
        self.reason = ""

    def want(self, scope: StopScope, reason: str = "") -> None:
        """From now on; a wish is never taken back. From any thread, and from the handler of a signal."""
        self._wishes.add((scope, reason[:REASON_MAX]))

    @property
    def wanted(self) -> tuple[StopScope, str]:
        """What this rank wants to end, and why. Once that is agreed on, whoever trains on wants nothing."""
        return _NOTHING if self.is_agreed else max(self._wishes)

    def step_over(self, quorum: Quorum, is_alone: bool) -> bool:
        """End a step in this quorum, committed or not. Returns whether it is the first to agree on a stop.

        Args:
            is_alone: the lighthouse is unreachable and this replica has one rank, so it needs no agreement.
        """
        if quorum is not self._quorum:
            self._quorum, self._said = quorum, self._said_in(quorum)
        said = self._said
        if said == _NOTHING and is_alone and self.wanted[0] is StopScope.GROUP:
            said = self.wanted
        if self.is_agreed or said[0] is StopScope.NONE:
            return False
        self.is_agreed, (self.scope, self.reason) = True, said
        return True

    def _said_in(self, quorum: Quorum) -> tuple[StopScope, str]:
        """What all ranks of this replica read in it, and the reason."""
        heard = [
            (participant.stops, participant.stop_reason)
            for participant in quorum.participants
            if participant.stops is StopScope.JOB or participant.replica_id == self._replica_id
        ]
        return max(heard, default=_NOTHING)
