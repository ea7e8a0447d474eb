"""Corrects a record with what a launcher learns outside the launch's sequence of events. Does no I/O.

Such facts are a failure or departure that only one node has seen (a ``NodeEvent``), time lost to stragglers,
and what the end of the launch reveals. A failure is *inferred* if a node was merely found to be missing.

An incident's ``back_s`` is the time until its recovery, or None while it lasts. A *server* is the token and
the host of the launcher that runs the lighthouse.
"""

from __future__ import annotations

from msgspec.structs import replace

from procguard.report.accounting import LOST_UNSEEN, count_failure, retract_failure, roll_back
from procguard.report.history import add_point
from procguard.report.record import INCIDENTS_MAX, Incident, LaunchRecord, NodeEvent, Pause
from procguard.wire.feed_messages import EventCause

_INFERRED = (EventCause.UNSEEN, EventCause.NOT_BACK)
INTERNAL_ERROR_TOPIC = "internal error"


def add_node_event(record: LaunchRecord, event: NodeEvent, *, is_final: bool) -> None:
    """Add an event that one node has seen, unless the record includes it. The call can be repeated.

    Unless ``is_final``, a failure waits for the end of its attempt, which usually reports it too.
    """
    if event.kind == "departure":
        _excuse_loss(record, event)
    elif event.kind == "error":
        record.warnings = {INTERNAL_ERROR_TOPIC: event.cause} | record.warnings
    elif is_final or event.attempt != record.attempt:
        _add_failure(record, event)


def _excuse_loss(record: LaunchRecord, event: NodeEvent) -> None:
    """Turn the inferred failure of a node into a departure.

    Suppose that a launcher starts at 0, and leaves on request at 50, while no lighthouse runs. The next
    lighthouse misses it, which yields a failure that is dated at the last commit, 49, and recovers at 70.
    The incident to correct is thus the host's first that began after 0, and had not recovered before 50.
    """
    for index, known in enumerate(record.incidents):
        is_of_this_launcher = known.hosts == event.hosts and known.at >= event.launched_at
        had_recovered = known.back_s is not None and known.at + known.back_s < event.at
        if is_of_this_launcher and not had_recovered:
            if known.kind == "failure" and known.cause_kind in _INFERRED:
                retract_failure(record, known.hosts)
                record.incidents[index] = replace(known, kind="departure", cause=event.cause, root_cause="")
            return  # a later incident is that of the host's next launcher


def _add_failure(record: LaunchRecord, event: NodeEvent) -> None:
    """Insert a worker's failure after the incidents that ended its attempt, unless it is already counted."""
    endings = [incident for incident in record.incidents if incident.ends(event.attempt)]
    for ending in endings:
        # One crash makes the ranks on all hosts fail, so an attempt counts only one failure of workers.
        is_loss_of_other_node = ending.cause_kind in _INFERRED and ending.hosts != event.hosts
        if ending.kind == "failure" and not is_loss_of_other_node:
            return
    if len(record.incidents) >= INCIDENTS_MAX and event.at < record.incidents[0].at:
        return  # it was counted earlier, and has since dropped off the list
    failure = Incident(f"{event.attempt}/node", "failure", event.at, event.step, "", event.hosts, event.cause)
    if endings:
        # Both incidents were followed by the same restart, so they show the same times and loss.
        first = endings[0]
        failure = replace(failure, at=first.at, back_s=first.back_s, back_step=first.back_step)
        failure = replace(failure, lost_s=first.lost_s, steps_lost=first.steps_lost)
    if record.pause is not None and failure.back_s is None:
        record.pause.keys.add(failure.key)  # it shares the cost of the pause in progress
    position = record.incidents.index(endings[-1]) + 1 if endings else len(record.incidents)
    record.incidents.insert(position, failure)
    del record.incidents[:-INCIDENTS_MAX]
    count_failure(record, failure.hosts)


def add_lost_server(record: LaunchRecord, server: tuple[str, str] | None, step: int) -> None:
    """Count the loss of the lighthouse's node after the last step, which no further quorum reveals.

    ``server`` runs the lighthouse now. If the record has another, and no replica has finished or left, then
    that node was lost. Call this once, for a job with replicas that has finished.
    """
    # If a replica has finished or left, its node may have handed the lighthouse over.
    if not (server and record.server) or server == record.server or len(record.members) < record.replicas:
        return
    _, host = record.server
    at = record.accounted_at or record.began_at
    key = f"{record.feeds[-1]}/server"
    names = [name for name, member in record.members.items() if host in member.hosts]
    if names and all(incident.key != key for incident in record.incidents):
        # The node counts as one failure, which is listed under the first of its replicas.
        loss = Incident(key, "failure", at, max(step, record.step), names[0], (host,), LOST_UNSEEN)
        remaining = len(record.members) - 1
        record.incidents.append(
            replace(loss, remaining=remaining, replicas=record.replicas, cause_kind=EventCause.UNSEEN)
        )
        count_failure(record, loss.hosts)


def add_straggling(record: LaunchRecord, seconds: float) -> None:
    """Count time as lost that the ranks have spent waiting for a slow one."""
    seconds = min(seconds, record.productive_s)
    record.productive_s -= seconds
    record.lost_s["stragglers"] = record.lost_s.get("stragglers", 0.0) + seconds


def set_final_step(record: LaunchRecord, reached: int, saved: int | None, at: float) -> None:
    """Add the steps that no event has reported, and count those beyond ``saved`` as lost."""
    if reached > record.step:
        record.step = reached
        add_point(record.history, at, reached)
    if saved is not None and saved < record.step:
        # The incidents that have stopped the job pay. The ``Pause`` only carries their keys.
        keys = {incident.key for incident in record.incidents if not incident.has_recovered}
        record.steps_unsaved = record.step - saved
        roll_back(record, Pause(at, keys=keys), record.step, record.steps_unsaved)
        add_point(record.history, at, record.step)
        add_point(record.history, at, saved)
        record.step = saved
