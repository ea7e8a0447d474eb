"""Decides whether a job is running, finished, stopped or failed, based on its departures. Does no I/O.

A *departure* records why a replica group left the job, and at which step. It stops affecting the outcome once
the job commits a later step. For example, if one replica finishes at step 90 but its peers commit step 91,
the job is still running.

A finished job has *succeeded* once its *main process*, which saves the model after training, has exited
with 0. Each trainer states in its departure whether it is that process.

The lighthouse (the quorum server) keeps the authoritative record. Each *launcher*, the process that starts
and restarts a node's replicas, falls back to its own copy while the lighthouse is unreachable.

A departure's ``attempt`` identifies one start of the group, and ``has_returned`` means that the group has
restarted since. Its ``exit_code`` is None until a launcher reports it. ``DONE`` is exit code 0.
"""

from __future__ import annotations

from collections.abc import Sequence

from procguard.exit_codes import DONE, FAILED, STOPPED
from procguard.wire.messages import LeaveReason, clipped
from procguard.wire.outcome_messages import Departure, GroupReport, JobOutcome, OutcomeView

GROUPS_KEPT_MAX = 10_000
DEPARTURES_SHOWN_MAX = 16
STOPS = frozenset({LeaveReason.STOPPED, LeaveReason.JOB_STOPPED})
GRACEFUL = STOPS | {LeaveReason.FINISHED}


class JobRecord:
    """The progress and outcome of one run of a job, including all replica restarts.

    Attributes:
        step: the newest committed step.
        replicas: the number of replica groups, or 0 if no launcher has reported it.
        has_members: whether any replica has joined the lighthouse. If not, ``step`` comes from launchers.
        last_rollback: a description of the most recent rollback.
        departures: the last departure of each replica group.
    """

    def __init__(self) -> None:
        self.step = 0
        self.replicas = 0
        self.has_members = False
        self.lost_steps = 0
        self.last_rollback = ""
        self.departures: dict[str, Departure] = {}
        self._stopped_at = -1
        """The step at which the whole job was stopped on request, or -1."""
        self._continuing: set[tuple[str, int]] = set()
        """(group, node rank) for the groups that run or may restart on a node that was not signaled."""

    # --- events

    def depart(self, departure: Departure) -> None:
        """Record a departure.

        A group can be restarted although the job has already ended. If the restarted group then fails, its
        departure is ignored, so that the job's outcome does not change.
        """
        last = self.departures.get(departure.group)
        completes = departure.reason is LeaveReason.FINISHED and departure.step >= self.step
        if last and last.has_returned and self._is_decisive(last) and not completes and self.is_final:
            return
        if last and not last.has_returned and last.exit_code == DONE and departure.exit_code != DONE:
            return  # a stale report must not override a successful exit
        if (
            last
            and last.is_main
            and last.exit_code == DONE
            and departure.step <= last.step
            and self._is_decisive(last)
        ):
            return  # nor must a later run of the group, because the model is saved
        self.departures[departure.group] = departure
        if last:
            self.record_role(last)
        if len(self.departures) > GROUPS_KEPT_MAX:
            del self.departures[next(iter(self.departures))]
        if departure.reason in GRACEFUL:
            self.step = max(self.step, departure.step)
        if departure.reason is LeaveReason.JOB_STOPPED and self._is_decisive(departure):
            self._stopped_at = self.step

    def record_role(self, stated: Departure) -> None:
        """Merge ``is_main`` into the group's departure. Only one of its ranks is the main process."""
        last = self.departures.get(stated.group)
        if last is not None and last.attempt == stated.attempt and stated.is_main is not None:
            self.departures[stated.group] = last._replace(is_main=last.is_main or stated.is_main)

    def restarted(self, group: str, *, revoke_finish: bool = False) -> None:
        """Record that a group has restarted. If the old process's exit code is unknown, assume a failure.

        Args:
            revoke_finish: change a ``FINISHED`` departure to ``FAILED``. Use this if the script was recorded
                as finished, but later called ``sys.exit`` with a nonzero code.
        """
        if (last := self.departures.get(group)) is not None:
            if revoke_finish and last.reason is LeaveReason.FINISHED:
                last = last._replace(reason=LeaveReason.FAILED)
            exit_code = FAILED if last.exit_code is None else last.exit_code
            self.departures[group] = last._replace(exit_code=exit_code, has_returned=True)

    def report(self, report: GroupReport, node_rank: int = 0) -> None:
        """Apply a launcher's report about a group. Idempotent."""
        if not self.has_members:
            self.step = max(self.step, report.step or 0)
        last = self.departures.get(report.group)
        stated = report.departure
        # A late trainer has relayed that a peer finished the job (``DepartureFile.record_peer_finished``).
        if stated is not None and stated.group != report.group:
            self.depart(stated)
            stated = None
        if stated is not None and (last is None or last.attempt != stated.attempt):
            self.depart(stated)
        elif stated is not None:
            self.record_role(stated)
        self._continuing.discard((report.group, node_rank))
        if report.exit_code is None:
            if not report.is_signaled and len(self._continuing) < GROUPS_KEPT_MAX:
                self._continuing.add((report.group, node_rank))
            return
        last = self.departures.get(report.group)
        # The group has exited. If these processes gave no reason, only exit code 0 keeps that from being a
        # failure.
        if last is None or last.has_returned:
            last = Departure(report.group, LeaveReason.FAILED, 0)
        elif stated is not None and last.reason is not LeaveReason.FINISHED:
            last = stated
        elif stated is None and last.reason is LeaveReason.FINISHED and report.exit_code == STOPPED:
            # A script that exits without giving a reason is recorded as finished. Here, the exit code shows
            # that it was stopped, as when a signal handler calls ``sys.exit()``.
            last = last._replace(reason=LeaveReason.STOPPED)
        reason = (
            LeaveReason.FINISHED if report.exit_code == DONE and last.reason not in STOPS else last.reason
        )
        step = max(last.step, report.step or 0)
        self.depart(last._replace(reason=reason, step=step, exit_code=report.exit_code, has_returned=False))

    def resumed(self, step: int, lost: int = 0, why: str = "") -> None:
        """Record that a quorum starts at ``step``, and has to repeat ``lost`` committed steps."""
        if self.is_final and step < self.step and not lost:
            return  # not a rollback: one replica has finished, and others are catching up
        # After a rollback, a departure at ``step`` or later no longer counts as graceful.
        if step < self.step:
            self._stopped_at = -1
            self.departures = {
                group: departure._replace(reason=LeaveReason.FAILED) if departure.step >= step else departure
                for group, departure in self.departures.items()
            }
        self.step = step
        if lost:
            self.lost_steps += lost
            self.last_rollback = clipped(f"went back from step {step + lost} to step {step}: {why}")

    def restore(self, known: OutcomeView, *, has_trained: bool = False) -> None:
        """Merge a launcher's copy of the record, such as after a lighthouse restart.

        Args:
            has_trained: whether this lighthouse has formed a quorum for the run. If so, ``self.step`` is
                authoritative and stays unchanged.
        """
        if not has_trained:
            self.step = max(self.step, known.step)
        if known.lost_steps > self.lost_steps:
            self.lost_steps = known.lost_steps
            self.last_rollback = known.last_loss
        if is_whole_job_stopped(known):
            self._stopped_at = max(self._stopped_at, known.step)
        for departure in known.departures:
            self.departures.setdefault(departure.group, departure)
            self.record_role(departure)
            last = self.departures[departure.group]
            if last == departure._replace(exit_code=None, is_main=last.is_main):  # another copy was older
                self.departures[departure.group] = last._replace(exit_code=departure.exit_code)

    # --- outcome

    @property
    def finishers(self) -> list[Departure]:
        """The departures of the groups that completed training. Empty unless the job counts as finished.

        A departure at step 0 counts only if its exit code is 0.
        """
        finished = [
            departure for departure in self.departures.values() if departure.reason is LeaveReason.FINISHED
        ]
        # If all replicas have succeeded, the job has finished even if their steps differ.
        if 0 < self.replicas <= sum(departure.exit_code == DONE for departure in finished):
            return finished
        return [
            departure
            for departure in finished
            if self._is_decisive(departure) and (departure.step or departure.exit_code == DONE)
        ]

    @property
    def is_final(self) -> bool:
        """Whether the job has ended permanently, so that restarted replicas must not train.

        A job that was stopped counts as ended only if it has a launcher. Without a launcher, any restart
        comes from outside, for example from a cluster scheduler, and is meant to resume the job.
        """
        if self.finishers:
            return self.step > 0
        return self.replicas > 0 and self._is_stopped

    def awaits_exit_of(self, group: str) -> bool:
        """Return whether the job's success depends on the exit code of ``group``, which is not known yet.

        A script can still fail after it completes training. The job succeeds as soon as one of its
        ``deciders`` exits with code 0, and the remaining exit codes then no longer matter.
        """
        exit_codes = {finisher.group: finisher.exit_code for finisher in deciders(self.finishers)}
        return group in exit_codes and exit_codes[group] is None and DONE not in exit_codes.values()

    @property
    def lacks_only_main(self) -> bool:
        """Whether a replica has finished and exited with code 0, but the main process has not."""
        finishers = self.finishers
        return any(finisher.exit_code == DONE for finisher in finishers) and not has_succeeded(finishers)

    def outcome(self, *, is_running: bool) -> JobOutcome:
        """Return the outcome, given whether any replica is running or about to be restarted."""
        if self.finishers:
            return JobOutcome.FINISHED
        if self._is_stopped or (self._stop_departures and not is_running):
            return JobOutcome.STOPPED
        return JobOutcome.RUNNING if is_running else JobOutcome.FAILED

    def view(self, *, is_running: bool) -> OutcomeView:
        decisive = sorted(self.finishers or self._stop_departures, key=_most_decisive_first)
        return OutcomeView(
            self.outcome(is_running=is_running),
            self.step,
            self.is_final,
            self.lost_steps,
            self.last_rollback,
            tuple(decisive[:DEPARTURES_SHOWN_MAX]),
        )

    def _is_decisive(self, departure: Departure) -> bool:
        """Return whether a departure affects the outcome: it was graceful, and no later step committed."""
        return departure.reason in GRACEFUL and departure.step >= self.step

    @property
    def _stop_departures(self) -> list[Departure]:
        return [
            departure
            for departure in self.departures.values()
            if departure.reason in STOPS and self._is_decisive(departure)
        ]

    @property
    def _is_stopped(self) -> bool:
        """Whether the whole job was asked to stop, or every group has stopped and no node continues one."""
        if self._stopped_at >= self.step:
            return True
        if self._continuing or not self.replicas:
            return False
        stopped = sum(
            departure.reason in STOPS and not departure.has_returned for departure in self.departures.values()
        )
        return self.replicas <= stopped and bool(self._stop_departures)


def deciders(departures: Sequence[Departure]) -> Sequence[Departure]:
    """Return the departures whose exit codes decide whether a finished job has succeeded.

    These are the main process's. If none is known and a replica did not state its role, any success counts.
    """
    mains = [departure for departure in departures if departure.is_main]
    return departures if not mains and any(departure.is_main is None for departure in departures) else mains


def has_succeeded(departures: Sequence[Departure]) -> bool:
    return any(departure.exit_code == DONE for departure in deciders(departures))


def awaits_main(view: OutcomeView) -> bool:
    """Return whether training has finished, and the main process has yet to leave or to exit."""
    is_pending = all(
        departure.is_main and departure.exit_code is None for departure in deciders(view.departures)
    )
    return view.outcome is JobOutcome.FINISHED and is_pending


def is_whole_job_stopped(view: OutcomeView) -> bool:
    """Return whether the whole job was asked to stop, as opposed to each of its replicas."""
    is_requested = any(departure.reason is LeaveReason.JOB_STOPPED for departure in view.departures)
    return view.outcome is JobOutcome.STOPPED and view.is_final and is_requested


def _most_decisive_first(departure: Departure) -> tuple[bool, bool, bool]:
    """Sort key: the main process or a stop of the whole job, then successes, running groups and failures."""
    is_essential = departure.is_main or departure.reason is LeaveReason.JOB_STOPPED
    return not is_essential, departure.exit_code != DONE, departure.exit_code is not None
