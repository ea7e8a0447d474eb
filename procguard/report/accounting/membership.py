"""Records the events with which training resumes: a replica joins, and a quorum forms.

A *pause* is a gap between two commits. Its time is booked as lost under categories, and charged to the
incidents in ``pause.keys``. Suppose that replica b has crashed at step 100:

    QUORUM 100    The others regroup. The time since the crash was detected is "restart".
    COMMIT 101    The first pause ends, and the job trains without b.
    JOIN b        b is back at step 150. This opens a second pause, which is also charged to the crash.
    QUORUM 150    The time until the next commit, in which b loads a peer's state, is "healing".

Had all replicas crashed, the quorum might be at step 90, which makes ten steps "repeated".

A *member* is a replica that is training. A job without replicas has one member, whose name is empty, and
which joins at every restart. Each lighthouse has its own *feed* of events, and the current one's is the last.

A *dropout* is the loss of a member. ``interruptions`` then sets ``pause.needs_quorum``.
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
    incarnation = event.text
    known = record.members.get(name)
    if known is not None and known.incarnation == incarnation:
        # A new lighthouse reports the surviving members again.
        known.feed = record.feeds[-1]
        known.hosts = known.hosts or event.hosts
        return
    is_one_world = not name
    if known is not None:
        has_restarted_to_grow = is_one_world and {*known.hosts} < {*event.hosts}
        if not has_restarted_to_grow:
            gone = tuple(host for host in known.hosts if host not in event.hosts)
            add_unseen_failure(record, name, gone or lost_hosts(record, name, known), at)
        remove_member(record, name, at)
    record.attempt = incarnation if is_one_world else ""
    record.members[name] = Member(incarnation, event.hosts, since=at, feed=record.feeds[-1])
    pause = open_pause(record, at)
    pause.has_joins = True
    # The incidents that took the replica out pay for its return, and show from where it has healed.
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
    known_step = record.step
    if record.first_step is None:
        record.first_step = event.step
    record.step = max(known_step, event.step)  # the furthest step, at which the next call lists its failures
    _drop_missing_members(record, at)
    # A quorum can be ahead for two reasons. After a dropout, the last commits were not reported. Otherwise, a
    # returning replica may still have steps that the job had rolled back, which are then not lost after all.
    follows_dropout = pause.needs_quorum
    regained = 0 if follows_dropout else regain_steps(record, known_step, event.step)
    expected_step = known_step + regained

    assign_time(pause, _category_before_quorum(pause), until=at)
    pause.category = "healing" if pause.has_joins else "restart"  # for the time after the quorum
    pause.needs_quorum = False

    if event.step > expected_step:
        pause.steps += event.step - expected_step  # the time of these steps was not lost
        _redate_lost_nodes(record, pause, event.step, at)
    elif event.step < expected_step:
        roll_back(record, pause, reached=expected_step, steps=expected_step - event.step)
        add_point(record.history, at, expected_step)
    record.step = event.step
    add_point(record.history, at, event.step)


def _drop_missing_members(record: LaunchRecord, at: float) -> None:
    """Record the failure of each replica that has not joined the current lighthouse.

    A feed lists a quorum's joins before the quorum, so such a replica was lost while no lighthouse ran.
    """
    for name, member in list(record.members.items()):
        if name and member.feed != record.feeds[-1]:
            add_unseen_failure(record, name, lost_hosts(record, name, member), at)


def _category_before_quorum(pause: Pause) -> str:
    # A dropout, a change of lighthouse or a stall has already set the category.
    if pause.needs_quorum or pause.is_takeover or pause.category == "stalls":
        return pause.category
    # Otherwise, the quorum has formed for a joining replica, or because a step has failed.
    return "healing" if pause.has_joins else "repeated"


def _redate_lost_nodes(record: LaunchRecord, pause: Pause, step: int, at: float) -> None:
    """Without replicas, move the inferred loss of a node to when the job must have reached ``step``.

    If the lost node was the one that stored the record, its loss is dated at its last write, say at step 100.
    A resume at step 103 shows that it lived for three more steps.
    """
    for index, known in enumerate(record.incidents):
        if known.key in pause.keys and known.cause_kind is EventCause.UNSEEN and not known.replica:
            lost_at = min(at, known.at + max(0, step - known.step) * record.step_s)
            record.incidents[index] = replace(known, step=step, at=lost_at)
