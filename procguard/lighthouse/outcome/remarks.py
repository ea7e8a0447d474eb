"""Describes for the launchers' consoles what others have done to their job. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from procguard.lighthouse.members import Member
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX
from procguard.wire.messages import StopScope, clipped

REMARKS_MAX = 64


def remarks(members: Iterable[Member], replicas: int) -> tuple[str, ...]:
    """Name the replicas that are not among the launch's ``replicas``, and the source of a stop of the job."""
    own = set(map(str, range(min(replicas, GROUPS_KEPT_MAX))))
    stop, added = "", []
    for member in members:
        is_launched = member.provenance and member.provenance.launch_id and member.group in own
        if member.live and member.complete and not is_launched:
            process = member.slots[0].process
            added.append(
                f"Replica {member.replica_id} (process {process.pid} on {process.host}) has joined, but this "
                "launch did not start it"
            )
        if member.stop_scope is StopScope.JOB and member.stop_sent_step is not None and not stop:
            reason = member.stop_reason or "requested by its script"
            stop = f"Replica {member.replica_id} is stopping the job: {reason}"
    return tuple(clipped(text) for text in [stop, *added[-REMARKS_MAX:]] if text)
