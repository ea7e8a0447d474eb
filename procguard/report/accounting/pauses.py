"""Divides a launch's time into productive and lost time, and charges the losses to its incidents.

A *pause* runs from the last commit before an incident to the first commit after it. With steps of 1 s:

    10    The last known commit. The totals cover the time up to here, ``record.accounted_at``.
    15    A failure is detected. ``assign_time`` books 5 s of "detection", and moves ``pause.marked_at`` here.
    16    A late heartbeat shows that one more step had committed before the failure: ``pause.steps`` is 1.
    23    The next commit *settles* the pause, and books 8 s of "restart".

The first and the last of these 13 s were useful steps. So the time from 11 to 22 is lost: 4 s of detection
and 7 s of restart. They are charged to the incidents in ``pause.keys``.

Time that the script has *declared* with ``pause_progress()``, such as for validation, is never lost. A
rollback turns the time of the repeated steps from productive into lost time.

``events`` passes the commits here. ``interruptions`` opens a pause for an incident, and sets its ``keys``,
``category`` and ``needs_quorum``. ``membership`` clears ``needs_quorum`` at the next quorum.
"""

from __future__ import annotations

from msgspec.structs import replace

from procguard.report.accounting.incidents import (
    add_incident,
    update_incidents,
)
from procguard.report.history import add_point
from procguard.report.record import (
    SPANS_MAX,
    LaunchRecord,
    Pause,
    Rollback,
)
from procguard.wire.feed_messages import EventKind, FeedEvent

TIMED_STEPS_MAX = 20
"""The usual step time is a moving average over about this many steps."""
OUTAGE_S_MIN = 5.0
"""A new lighthouse can pause training for a few seconds even if the storage works."""
STOP_SPREAD_S = 5.0
"""Nodes that leave within this time were stopped together."""


def open_pause(record: LaunchRecord, at: float) -> Pause:
    """Return the pause in progress. If there is none, begin one where the accounted time ends."""
    record.pause = record.pause or Pause(record.accounted_at or at)
    return record.pause


def assign_time(pause: Pause, category: str, until: float) -> None:
    """Assign the pause's time since its previous mark to ``category``."""
    if until > pause.marked_at:
        add_seconds(pause.seconds, category, until - pause.marked_at)
        pause.marked_at = until


def apply_commit(record: LaunchRecord, event: FeedEvent, at: float) -> None:
    """Record committed steps. They end the pause in progress, or else update the usual step time."""
    steps = event.step - record.step
    pause = record.pause
    if steps <= 0:
        return
    record.step = event.step
    add_point(record.history, at, event.step)
    if pause is not None and pause.needs_quorum:
        # No quorum has formed since the failure, so the step preceded it, and its heartbeat was late.
        pause.steps += steps
        return
    # A commit's ``seconds`` is the running total of the declared time.
    declared_s = max(0.0, event.seconds - record.declared_s)
    record.declared_s = event.seconds
    if pause is not None:
        settle(record, pause, steps * record.step_s + declared_s, at)
        # Any commit ends a stall. Other incidents end only once their replica is a member again.
        update_incidents(
            record,
            lambda incident: (
                not incident.has_recovered
                and (incident.kind == "stall" or incident.replica in record.members)
            ),
            lambda incident: replace(incident, back_s=max(0.0, at - incident.at), back_step=event.step),
        )
    elif record.accounted_at is not None:
        gap_s = max(0.0, at - record.accounted_at)
        record.timed_steps = min(record.timed_steps, TIMED_STEPS_MAX) + steps
        weight = steps / record.timed_steps
        record.step_s = (1 - weight) * record.step_s + weight * max(0.0, gap_s - declared_s) / steps
        _advance(record, gap_s, at)
    if record.first_commit_at is None:
        record.first_commit_at = at
        record.accounted_at = at


def settle(record: LaunchRecord, pause: Pause, last_steps_s: float, at: float) -> None:
    """End a pause, and add it to the totals. Afterward, ``pause.seconds`` holds only the lost time.

    ``last_steps_s`` is the useful time at its end.
    """
    record.pause = None
    if record.first_commit_at is None:  # starting up is not a loss
        return
    assign_time(pause, pause.category, at)
    total_s = sum(pause.seconds.values())
    first_steps_s = pause.steps * record.step_s
    # The categories are in order of time, so take the first steps from the front and the last from the back.
    deduct(pause.seconds, [*pause.seconds], first_steps_s)
    deduct(pause.seconds, [pause.category, *reversed(pause.seconds)], last_steps_s)
    lost_s = sum(pause.seconds.values())
    for category, seconds in pause.seconds.items():
        _charge(record, pause.keys, category, seconds)
    if pause.keys:
        lost_from = pause.marked_at - max(0.0, total_s - first_steps_s)
        record.pauses = [*record.pauses, (lost_from, lost_from + lost_s)][-SPANS_MAX:]
    _advance(record, useful_s=total_s - lost_s, at=pause.marked_at)
    if pause.is_takeover:  # the lighthouse has changed, so ``blame_storage`` may yet need this pause
        record.takeover = pause


def end_of_loss(record: LaunchRecord, pause: Pause, at: float) -> float:
    """Return until when a pause that no commit has ended counts as lost."""
    no_further_loss = pause.marked_at
    if any(incident.key in pause.keys and incident.kind != "departure" for incident in record.incidents):
        # Replicas finish without the one that has failed, whereas one world has to restart first.
        has_replicas = not record.attempt
        return no_further_loss if has_replicas and record.outcome == "finished" else at
    # After a departure, waiting for a node is lost, but shutting down is not. ``waited_until`` is when a stop
    # signal ended such a wait, or else 0.
    wait_end = record.waited_until if record.outcome in ("stopped", "finished") else at
    has_waited = wait_end - pause.marked_at > STOP_SPREAD_S
    return wait_end if pause.keys and has_waited else no_further_loss


def roll_back(record: LaunchRecord, pause: Pause, reached: int, steps: int) -> None:
    """Charge ``steps`` that must be repeated to the pause's incidents. The job was at step ``reached``."""
    # Steps from before this launch are not part of its observed time.
    useful_s = max(0.0, record.observed_s - sum(record.lost_s.values()))
    seconds = min(steps * record.step_s, useful_s)
    productive_s = record.productive_s * (seconds / useful_s) if useful_s else 0.0
    _charge(record, pause.keys, "repeated", seconds, steps)
    record.productive_s -= productive_s
    record.rollback = Rollback(reached, seconds / steps, productive_s / steps, {*pause.keys})


def regain_steps(record: LaunchRecord, before: int, step: int) -> int:
    """Refund and count the rolled-back steps that the job skips, because a joining replica has them."""
    if (rollback := record.rollback) is None or (steps := min(step, rollback.step) - before) <= 0:
        return 0
    _charge(record, rollback.keys, "repeated", -steps * rollback.lost_s, -steps)
    record.productive_s += steps * rollback.productive_s
    record.steps_regained += steps
    return steps


def blame_storage(record: LaunchRecord, pause: Pause, problem: str, outage_s: float) -> None:
    """Turn the part of a finished pause that the storage caused into a stall.

    To replace a lost lighthouse, a node must write a lease in the checkpoint directory. While that fails, the
    job waits through no fault of the lost node.
    """
    parts = dict(pause.seconds)
    total_s = sum(pause.seconds.values())
    if (stalled_s := min(outage_s, total_s)) < OUTAGE_S_MIN:  # training continued without a lighthouse
        return
    # The outage has only a length, and no category. Take it from the largest ones first.
    deduct(parts, sorted(parts, key=parts.__getitem__, reverse=True), stalled_s)
    for category, seconds in parts.items():
        _charge(record, pause.keys, category, seconds - pause.seconds[category])
    began_at = pause.marked_at - total_s
    key = add_incident(record, FeedEvent(EventKind.STALL, text=problem), began_at)
    record.incidents[-1] = replace(record.incidents[-1], back_s=total_s, back_step=record.step)
    _charge(record, {key}, "stalls", stalled_s)
    if not pause.keys:
        record.pauses = [*record.pauses, (began_at, pause.marked_at)][-SPANS_MAX:]


def add_seconds(totals: dict[str, float], key: str, amount: float) -> None:
    totals[key] = totals.get(key, 0) + amount


def deduct(parts: dict[str, float], order: list[str], seconds: float) -> None:
    """Subtract ``seconds`` from the categories in ``parts``, using up one after another in ``order``."""
    for category in order:
        taken_s = min(seconds, parts.get(category, 0.0))
        add_seconds(parts, category, -taken_s)
        seconds -= taken_s


def _advance(record: LaunchRecord, useful_s: float, at: float) -> None:
    """Extend the accounted time to ``at``. Useful time counts by the share of replicas that trained."""
    share = len(record.members) / max(record.replicas, len(record.members)) if record.members else 1.0
    record.productive_s += useful_s * share
    record.accounted_at = max(at, record.accounted_at or at)


def _charge(record: LaunchRecord, keys: set[str], category: str, seconds: float, steps: int = 0) -> None:
    """Add a loss to the totals and to the incidents in ``keys``. Negative amounts are refunds.

    Each incident shows the whole loss in ``lost_s``, and its own part of it in ``share_s``.
    """
    record.lost_s[category] = max(0.0, record.lost_s.get(category, 0.0) + seconds)
    record.steps_lost += steps
    # A stall that ended in a failure was the time to detect that failure.
    kinds = {incident.key: incident.kind for incident in record.incidents if incident.key in keys}
    sharing = {key for key, kind in kinds.items() if kind in ("failure", "exclusion")}
    sharing = sharing or {key for key, kind in kinds.items() if kind == "stall"}
    shares = {key: seconds / len(sharing or keys) for key in sharing or keys}
    update_incidents(
        record,
        lambda incident: incident.key in keys,
        lambda incident: replace(
            incident,
            lost_s=max(0.0, incident.lost_s + seconds),
            share_s=max(0.0, incident.share_s + shares.get(incident.key, 0.0)),
            steps_lost=incident.steps_lost + steps,
        ),
    )
