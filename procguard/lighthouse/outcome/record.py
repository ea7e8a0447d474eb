"""Decides whether a job is running, finished, stopped or failed, based on its departures. Does no I/O.

A *departure* records why a replica group left the job, and at which step. For example:

1. Replica B leaves its training loop at step 90 (``depart``). A commits step 91, so B's departure no longer
   counts, and the job is still running.
2. A leaves its loop at step 100. It is a *finisher*, and the job has *finished*.
3. A has the main process, and is killed while it saves the model. ``restarted`` marks its departure with
   ``has_returned``. The new processes have another ``attempt`` ID, and only redo the save.
4. A's launcher reports exit code 0, which is ``DONE`` (``report``). The job has *succeeded*.

The *main process* is the rank that saves the final model, so its exit code decides whether a finished job has
succeeded. The lighthouse keeps the authoritative record. Each launcher falls back to its own copy while the
lighthouse is unreachable.
"""

from __future__ import annotations

from collections.abc import Sequence

from procguard.exit_codes import DONE, FAILED, STOPPED
from procguard.wire.messages import LeaveReason, capped, clipped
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
        """Record a departure, unless the group's last one takes precedence."""
        last = self.departures.get(departure.group)
        if last and self._takes_precedence(last, departure):
            return
        self.departures[departure.group] = departure
        if last:
            self.record_role(last)  # keep an ``is_main`` that only the replaced departure has stated
        if len(self.departures) > GROUPS_KEPT_MAX:
            del self.departures[next(iter(self.departures))]
        if departure.reason in GRACEFUL:
            self.step = max(self.step, departure.step)
        if departure.reason is LeaveReason.JOB_STOPPED and self._affects_outcome(departure):
            self._stopped_at = self.step

    def _takes_precedence(self, last: Departure, new: Departure) -> bool:
        """Return whether a group's ``last`` departure must stay on record in spite of a ``new`` one."""
        restarted_after_job_end = last.has_returned and self._affects_outcome(last) and self.is_final
        finishes_again = new.reason is LeaveReason.FINISHED and new.step >= self.step
        if restarted_after_job_end and not finishes_again:
            return True  # a failure of the restarted group must not change the job's outcome
        if last.exit_code != DONE:
            return False
        is_stale_report = not last.has_returned and new.exit_code != DONE
        has_saved_model = bool(last.is_main) and new.step <= last.step and self._affects_outcome(last)
        return is_stale_report or has_saved_model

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
        stated = self._record_stated(report)
        self._continuing.discard((report.group, node_rank))
        if report.exit_code is not None:
            self._record_exit(report, stated)
        elif not report.is_signaled and len(self._continuing) < GROUPS_KEPT_MAX:
            self._continuing.add((report.group, node_rank))

    def _record_stated(self, report: GroupReport) -> Departure | None:
        """Record the departure that a trainer has given its launcher. Return it if it is the group's own."""
        stated = report.departure
        if stated is None:
            return None
        if stated.group != report.group:
            # The trainer arrived after the job's end, and passes on that a peer has finished the job.
            self.depart(stated)
            return None
        last = self.departures.get(report.group)
        if last is None or last.attempt != stated.attempt:
            self.depart(stated)
        else:
            self.record_role(stated)
        return stated

    def _record_exit(self, report: GroupReport, stated: Departure | None) -> None:
        """Record a group's exit code, and settle why it left.

        A recorded finish wins over the trainer's ``stated`` reason, which wins over other recorded reasons.
        Processes without a departure have failed. Exit code 0 then turns anything but a stop into a finish.
        """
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
            # Another launcher may have brought the same departure from before its exit code was known.
            before_exit = departure._replace(exit_code=None, is_main=last.is_main)
            if last == before_exit:
                self.departures[departure.group] = last._replace(exit_code=departure.exit_code)

    # --- outcome

    @property
    def finishers(self) -> list[Departure]:
        """The departures of the groups that completed training. Empty unless the job counts as finished.

        A script that leaves at step 0 has trained nothing, so only exit code 0 shows that it has finished.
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
            if self._affects_outcome(departure) and (departure.step or departure.exit_code == DONE)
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
            capped(self.lost_steps),
            self.last_rollback,
            tuple(decisive[:DEPARTURES_SHOWN_MAX]),
        )

    def _affects_outcome(self, departure: Departure) -> bool:
        """Return whether a departure affects the outcome: it was graceful, and no later step committed."""
        return departure.reason in GRACEFUL and departure.step >= self.step

    @property
    def _stop_departures(self) -> list[Departure]:
        return [
            departure
            for departure in self.departures.values()
            if departure.reason in STOPS and self._affects_outcome(departure)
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
    departed = deciders(view.departures)
    has_yet_to_exit = all(departure.is_main and departure.exit_code is None for departure in departed)
    return view.outcome is JobOutcome.FINISHED and (not departed or has_yet_to_exit)


def is_whole_job_stopped(view: OutcomeView) -> bool:
    """Return whether the whole job was asked to stop, as opposed to each of its replicas."""
    is_requested = any(departure.reason is LeaveReason.JOB_STOPPED for departure in view.departures)
    return view.outcome is JobOutcome.STOPPED and view.is_final and is_requested


def _most_decisive_first(departure: Departure) -> tuple[bool, bool, bool]:
    """Sort key: the main process or a stop of the whole job, then successes, running groups and failures."""
    is_essential = departure.is_main or departure.reason is LeaveReason.JOB_STOPPED
    return not is_essential, departure.exit_code != DONE, departure.exit_code is not None
