"""Describes for the launchers' consoles what others have done to their job. Does no I/O.

A *launcher* is the ``procguard-run`` process of one node. The lighthouse adds these *remarks* to its replies,
and each launcher prints them once.
"""

from __future__ import annotations

from procguard.lighthouse.members import Member
from procguard.lighthouse.outcome.launch import Launch
from procguard.wire.messages import StopScope, clipped

REMARKS_MAX = 64


def remarks(launch: Launch[Member], replicas: int) -> tuple[str, ...]:
    """Name the replicas that no launcher has started, and the source of a stop of the job."""
    reported = {group for node in launch.nodes.values() for group in node.running}
    stop = ""
    added = []
    for member in launch.members.values():
        # A launcher gives its replicas a launch ID (in ``provenance``), and reports them as running. After
        # the lighthouse has moved, a replica can reconnect before its launcher does, so a missing report
        # counts only once all ``replicas`` are accounted for.
        may_be_reported = member.group in reported or len(reported) < replicas
        is_launched = member.provenance and member.provenance.launch_id and may_be_reported
        if member.live and member.complete and not is_launched:
            process = member.slots[0].process
            added.append(
                f"Replica {member.replica_id} (process {process.pid} on {process.host}) has joined, but this "
                "launch did not start it"
            )
        # ``stop_sent_step`` is set once the member's ranks know of the stop.
        if member.stop_scope is StopScope.JOB and member.stop_sent_step is not None and not stop:
            reason = member.stop_reason or "requested by its script"
            stop = f"Replica {member.replica_id} is stopping the job: {reason}"
    return tuple(clipped(text) for text in [stop, *added[-REMARKS_MAX:]] if text)
