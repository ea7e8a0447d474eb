"""Decides whether a job is running, finished, stopped or failed, based on its departures. Does no I/O.

A *departure* records why a replica group left the job, and at which step. It stops affecting the outcome once
the job commits a later step. For example, if one replica finishes at step 90 but its peers commit step 91,
the job is still running.

The lighthouse (the quorum server) keeps the authoritative record. Each *launcher*, the process that starts
and restarts a node's replicas, falls back to its own copy while the lighthouse is unreachable.
"""

from __future__ import annotations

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
        """The step at which the whole job was stopped, or -1."""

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
        if last and not last.has_returned and last.exit_code == DONE != departure.exit_code:
            return  # a stale report must not override a successful exit
        self.departures[departure.group] = departure
        if len(self.departures) > GROUPS_KEPT_MAX:
            del self.departures[next(iter(self.departures))]
        if departure.reason in GRACEFUL:
            self.step = max(self.step, departure.step)
        if departure.reason in STOPS and self._stopped_at < self.step and self._is_job_wide_stop():
            self._stopped_at = self.step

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

    def report(self, report: GroupReport) -> None:
        """Apply a launcher's report about a group. Idempotent."""
        if not self.has_members:
            self.step = max(self.step, report.step or 0)
        last, stated = self.departures.get(report.group), report.departure
        if stated is not None and stated.group != report.group:
            self.depart(stated)
            stated = None
        if stated is not None and (last is None or last.attempt != stated.attempt):
            self.depart(stated)
        if report.exit_code is None:
            return
        last = self.departures.get(report.group)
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
        self.depart(
            Departure(report.group, reason, max(last.step, report.step or 0), last.attempt, report.exit_code)
        )

    def resumed(self, step: int, lost: int = 0, why: str = "") -> None:
        """Record that a quorum starts at ``step``, and has to repeat ``lost`` committed steps."""
        if self.is_final and step < self.step and not lost:
            return  # not a rollback: one replica has finished, and others are catching up
        # After a rollback, a departure at ``step`` or later no longer counts as graceful.
        if step < self.step:
            self._stopped_at = -1
            self.departures = {
                group: each._replace(reason=LeaveReason.FAILED) if each.step >= step else each
                for group, each in self.departures.items()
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
            self.lost_steps, self.last_rollback = known.lost_steps, known.last_loss
        if known.outcome is JobOutcome.STOPPED and known.is_final:
            self._stopped_at = max(self._stopped_at, known.step)
        for departure in known.departures:
            last = self.departures.setdefault(departure.group, departure)
            if last == departure._replace(exit_code=None):  # another launcher's copy was older
                self.departures[departure.group] = departure

    # --- outcome

    @property
    def finishers(self) -> list[Departure]:
        """The departures of the groups that completed training. Empty unless the job counts as finished.

        A departure at step 0 counts only if its exit code is 0.
        """
        finished = [each for each in self.departures.values() if each.reason is LeaveReason.FINISHED]
        if 0 < self.replicas <= sum(each.exit_code == DONE for each in finished):
            return finished
        return [
            each for each in finished if self._is_decisive(each) and (each.step or each.exit_code == DONE)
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

        A script can still fail after it completes training. The job succeeds as soon as any group in
        ``finishers`` exits with code 0, and the remaining exit codes then no longer matter.
        """
        exit_codes = {each.group: each.exit_code for each in self.finishers}
        return group in exit_codes and exit_codes[group] is None and DONE not in exit_codes.values()

    def outcome(self, *, is_running: bool) -> JobOutcome:
        """Return the outcome, given whether any replica is running or about to be restarted."""
        if self.finishers:
            return JobOutcome.FINISHED
        if self._is_stopped or (self._stop_departures and not is_running):
            return JobOutcome.STOPPED
        return JobOutcome.RUNNING if is_running else JobOutcome.FAILED

    def view(self, *, is_running: bool) -> OutcomeView:
        decisive = sorted(self.finishers or self._stop_departures, key=_successful_first)
        return OutcomeView(
            self.outcome(is_running=is_running),
            self.step,
            self.is_final,
            self.lost_steps,
            self.last_rollback,
            tuple(decisive[:DEPARTURES_SHOWN_MAX]),
        )

    def _is_decisive(self, departure: Departure) -> bool:
        return departure.reason in GRACEFUL and departure.step >= self.step

    @property
    def _stop_departures(self) -> list[Departure]:
        return [each for each in self.departures.values() if each.reason in STOPS and self._is_decisive(each)]

    def _is_job_wide_stop(self) -> bool:
        reasons = {each.reason for each in self._stop_departures}
        stopped = sum(each.reason in STOPS and not each.has_returned for each in self.departures.values())
        return LeaveReason.JOB_STOPPED in reasons or (bool(reasons) and 0 < self.replicas <= stopped)

    @property
    def _is_stopped(self) -> bool:
        return self._stopped_at >= self.step


def _successful_first(departure: Departure) -> tuple[bool, bool]:
    """Sort key: successful exits, then groups that are still running, then failed exits."""
    return departure.exit_code != DONE, departure.exit_code is not None
