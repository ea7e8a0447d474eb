"""Records the events with which training resumes: a replica joins, and a quorum forms.

They divide the *pause* (the gap between two commits) into restart and healing, and reveal rollbacks and
unreported failures. A *member* is a replica that is training. A job without replicas has one member, whose
name is empty.

Each lighthouse has its own *feed* of events, which lists a quorum's joins before the quorum. In a join,
``text`` is the incarnation, and ``detail`` the replica that it heals from. A pause ``needs_quorum`` from a
member's dropping out until the next quorum.
"""

from __future__ import annotations

from msgspec.structs import replace

from procguard.report.accounting.incidents import (
    is_down,
    update_incidents,
)
from procguard.report.accounting.interruptions import (
    add_unseen_failure,
    lost_hosts,
    remove_member,
)
from procguard.report.accounting.pauses import (
    assign_time,
    open_pause,
    regain_steps,
    roll_back,
)
from procguard.report.history import add_point
from procguard.report.record import (
    LaunchRecord,
    Member,
    Pause,
)
from procguard.wire.feed_messages import EventCause, FeedEvent


def apply_join(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Add a member. If it replaces an incarnation whose end was never reported, record that loss first."""
    name = event.replica
    known = record.members.get(event.replica)
    # After a takeover, the new lighthouse reports the surviving members again.
    if known is not None and known.incarnation == event.text:
        known.feed = record.feeds[-1]
        known.hosts = known.hosts or event.hosts
        return
    if known is not None:
        gone = tuple(host for host in known.hosts if host not in event.hosts)
        if name or not {*known.hosts} < {*event.hosts}:  # a job without replicas restarts to admit a node
            add_unseen_failure(record, name, gone or lost_hosts(record, name, known), at)
        remove_member(record, name, at)
    record.attempt = "" if name else event.text
    record.members[name] = Member(event.text, event.hosts, at, record.feeds[-1])
    pause = open_pause(record, at)
    pause.has_joins = True
    keys = {incident.key for incident in record.incidents if is_down(incident, name)}
    pause.keys |= keys
    update_incidents(
        record,
        lambda incident: incident.key in keys,
        lambda incident: replace(
            incident,
            healed_from=event.detail,
            moved_to=event.hosts if {*incident.hosts} - {*event.hosts} else (),
        ),
    )


def apply_quorum(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Record that the job continues from ``event.step``, which can be before or after its known step."""
    pause = open_pause(record, at)
    before = record.step
    if record.first_step is None:
        record.first_step = event.step
    record.step = max(before, event.step)
    # A member that has not joined the new lighthouse by now was lost while no lighthouse was running.
    for name, member in list(record.members.items()):
        if name and member.feed != record.feeds[-1]:
            add_unseen_failure(record, name, lost_hosts(record, name, member), at)
    # A returning replica may still have steps that the job had rolled back, which are then not lost.
    if not pause.needs_quorum:
        before += regain_steps(record, before, event.step)
    # Unless the job was already interrupted, a new quorum means a joining replica or a failed step.
    if pause.needs_quorum or pause.is_takeover or pause.category == "stalls":
        assign_time(pause, pause.category, at)
    else:
        assign_time(pause, "healing" if pause.has_joins else "repeated", at)
    pause.category = "healing" if pause.has_joins else "restart"
    pause.needs_quorum = False
    pause.steps += max(0, event.step - before)
    if event.step > before:
        _redate_lost_nodes(record, pause, event.step, at)
    elif event.step < before:
        roll_back(record, pause, before, before - event.step)
        add_point(record.history, at, before)
    record.step = event.step
    add_point(record.history, at, event.step)


def _redate_lost_nodes(record: LaunchRecord, pause: Pause, step: int, at: float) -> None:
    """Move the unobserved loss of a node to the time at which the job must have reached ``step``.

    The job resumes at ``step``, so the lost writer had trained beyond its last record.
    """
    for index, known in enumerate(record.incidents):
        if known.key in pause.keys and known.cause_kind is EventCause.UNSEEN and not known.replica:
            lost_at = min(at, known.at + max(0, step - known.step) * record.step_s)
            record.incidents[index] = replace(known, step=step, at=lost_at)
