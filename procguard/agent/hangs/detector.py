"""Detects when the workers of one node stop making progress. Does no I/O.

Progress is measured by the reports that the training script sends, usually one per step. For a script that
sends none, every collective, send or receive counts as progress.

A *round* lasts from one (re)start of the workers to the next. The timeout only triggers a restart while it is
*armed*: normally from the first step until training ends. A script that uses ProcGuard's ``Manager`` can also
set a second timeout, which needs no arming. It applies if the job's other replicas have continued training
without this node's workers. Where neither applies, workers that save snapshots are restarted once they have
stood still for too long (see ``limit``).

Workers are *idle* while they make no progress, and *stand still* while their stacks do not move either. A
replica is *left behind* if the others train without it. An alert has up to three stages: the request for
stacks shortly before the timeout, the timeout's warning or restart, and after a warning the restart for
standing still.

A ``Watchdog`` (``system.progress``) measures idle time. Each process tells it with a ``Signal`` whether it is
paused, waiting for peers, or running. ``GAP_FACTOR`` is the margin by which a timeout exceeds the longest
known delay.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import NamedTuple

from procguard.agent.hangs.limit import Activity, HangLimit
from procguard.agent.hangs.steps import Steps
from procguard.system.deadlines import SuspensionDetector
from procguard.system.progress import GAP_FACTOR, WARMUP_STEPS, Signal, StepTimeEstimator, Watchdog
from procguard.wire.progress_messages import Report

MIN_AUTO_TIMEOUT_S = 60.0
MIN_OBSERVED_STEPS = 100
MIN_OBSERVED_TIME_FACTOR = 10.0
"""An automatic timeout only triggers restarts once enough training has been observed.

For example, a 60 s timeout requires at least 100 steps and 600 s of training.
"""
STACK_DUMP_FRACTION = 0.75
"""Dump stacks after this fraction of the timeout, before any node kills its workers."""


class ProgressAlert(NamedTuple):
    """No worker has made progress for a long time."""

    why: str
    is_early: bool = False
    """The timeout has not expired yet, but the workers' stacks should be dumped now."""
    no_restart_reason: str = ""
    """Empty if the workers should be restarted. Otherwise, the alert is only a warning."""
    expects_progress: bool = True
    """False if the workers have never made progress. The script may simply have no steps or collectives."""
    restart_in_s: float | None = None
    """For a warning, the time until the restart if the workers keep standing still."""
    activity: Activity | None = None
    """For a warning, why the workers do not count as standing still."""


class WorldStatus(NamedTuple):
    """The input of ``world_watch``. It is empty unless the workers save snapshots and have no replicas."""

    step: int | None = None
    step_s: float = 0.0
    quiet_s: float = 0.0
    """The time without any progress or collective, or 0 if a deadlock must not cause a restart now."""


class HangDetector:
    """Detects hung workers. Call ``advance`` with the current time before each use.

    Args:
        timeout: the progress timeout in seconds, or ``"auto"`` to derive it from the observed step times. If
            it is ``None``, the timeout is also derived, but an expiry only logs a warning.
        allow_rollback: whether the job may roll back to an older checkpoint. If True, a step is new if it
            exceeds the previous round's last step. If False, it must exceed every earlier step.

    Attributes:
        interval_s: how often to call ``poll`` and ``check``.
        restart_obstacle: why workers that stand still must not be restarted, or an empty string.
        is_on_trial: whether the workers started warm, and a hang would only lead to a cold retry.
    """

    def __init__(self, timeout: float | str | None, now: float, *, allow_rollback: bool = False) -> None:
        self.is_enforced = bool(timeout)
        self._fixed_timeout_s = float(timeout) if timeout and timeout != "auto" else 0.0
        self.interval_s = min(1.0, (self._fixed_timeout_s or MIN_AUTO_TIMEOUT_S) / 20)
        self.restart_obstacle = ""
        self.is_on_trial = False
        self._limit = HangLimit()
        self._now = now
        self._suspensions = SuspensionDetector(now, inf)
        self.steps = Steps(allow_rollback=allow_rollback)
        self._pace = StepTimeEstimator()
        self._reporting_ranks: set[int] = set()
        self._was_timed_by_collectives = False
        """Whether progress has been measured by collectives because the script sent no reports."""
        self._startup_s = 0.0
        """The longest time that any round has taken to make its first progress."""
        self._timed_out_step = -inf
        self._retry_timeout_s = 0.0
        """A step that timed out may have been merely slow, so its retry gets a longer automatic timeout."""
        self._has_manager = False
        self._begin(now, expects_reports=False)

    def _begin(self, now: float, *, expects_reports: bool) -> None:
        self._watchdog = Watchdog(now)
        # Measures the time since the last progress on any node. See ``update_global_idle_s``.
        self._other_nodes = Watchdog(now)
        self._began_at = now
        self._expects_reports = expects_reports
        self._is_starting = True
        self._steps_in_round = 0
        # ``_moved_at`` is the last collective or change of a stack, and ``_active_at`` the last collective.
        self._moved_at = now
        self._others_moved_at = now
        self._active_at = now
        self._positions: object = None
        self._activity: Activity | None = None
        self._child_seen_at = -inf
        self._limit.begin_round(is_one_world=not self._has_manager)
        self._latest: dict[int, Report] = {}
        self._reporters: set[int] = set()
        """The PIDs that have reported progress in this round. Collectives count only while there is none."""
        self._in_groups: set[int] = set()
        """The PIDs that run collectives."""
        self._restart_after_s = 0.0
        """The ``Manager``'s timeout for a replica that is left behind, or 0."""
        self._is_left_behind = False
        self._has_warned = False
        self._alert: ProgressAlert | None = None
        self._unarmed_reason = "the timeout starts at the first step or collective"
        # Earlier workers have shown that this script makes progress, so a hang during a restart counts too.
        if expects_reports or self._was_timed_by_collectives:
            self._watchdog.step(Signal.ARM, now)

    def advance(self, now: float) -> None:
        """Set the time. The time for which the launcher was suspended does not count as idle."""
        self._now = now
        if suspended_s := self._suspensions.tick(now):
            self._watchdog.skip(suspended_s, now)
            self._other_nodes.skip(suspended_s, now)
            self._moved_at = min(now, self._moved_at + suspended_s)

    @property
    def has_active_alert(self) -> bool:
        """Whether ``check`` has returned an alert and the workers have made no progress since."""
        return self._alert is not None

    @property
    def last_step(self) -> int | None:
        """The highest step reported in this round."""
        return max(self.steps.last.values(), default=None)

    @property
    def idle_s(self) -> float:
        """How long no worker has made progress, outside declared pauses."""
        return self._idle_s(self._now)

    @property
    def overdue_s(self) -> float:
        """The workers' idle time if it exceeds the timeout, else 0.

        Always 0 before a round's first step or collective.
        """
        idle_s = self._idle_s(self._now)
        return idle_s if self._steps_in_round and idle_s > self._timeout_s() else 0.0

    def on_report(self, report: Report) -> None:
        """Handle a report of the script, or of the hook that the launcher loads into each worker.

        The hook reports a collective without a ``state``, and sets ``collectives`` to False once the
        process group is gone.
        """
        now = self._now
        pid = report.pid
        if report.is_left_behind:
            self._is_left_behind = not self._watchdog.is_waiting
            for healer in [progress.pid for progress in self._latest.values() if progress.is_healing]:
                self._watchdog.step(Signal.RESUME, now, healer)
        elif report.collectives is False:
            self._stop_tracking_collectives(pid, "the process group has been destroyed")
        elif report.state is None:
            self._in_groups.add(pid)
            self._moved_at = now
            self._active_at = now
            if not self._reporters:
                self._was_timed_by_collectives = not self._expects_reports
                self._record_progress(now, is_step=True, should_arm=self._was_timed_by_collectives)
        else:
            self._on_trainer_report(report, report.state, now)

    def _on_trainer_report(self, report: Report, state: Signal, now: float) -> None:
        self._limit.set_timeout(report.pid, report.hang_timeout_s)
        if report.step is not None:
            if not self.steps.last:
                self._limit.record_startup(now - self._began_at)
            self._limit.step_completed(report.step, now)
        # Only a ``Manager`` sends this timeout.
        if report.restart_timeout_s is not None:
            self._restart_after_s = report.restart_timeout_s
            self._has_manager = True
            if not self._expects_reports:  # earlier collectives were part of startup, not training
                self._expects_reports = True
                self._is_starting = True
                self._was_timed_by_collectives = False
                self._disarm("the timeout starts at the first step")
        if report.step is not None or report.progress:
            self._reporters.add(report.pid)
            self._expects_reports = True
            is_step = report.step is None or self.steps.report(report.pid, report.step)
            self._record_progress(now, is_step=is_step, should_arm=True)
        elif report.is_done:
            self._disarm("training has ended")
        elif not (report.is_state or report.waiting):
            self._record_progress(now, is_step=False, should_arm=False)
        self._latest[report.pid] = report
        if report.is_resuming and self.startup_limit_s and not self.is_enforced:
            state = Signal.LEAVE  # the startup limit includes the time that loading may take
        if not (report.is_healing and self._is_left_behind):
            self._watchdog.step(state, now, report.pid)
        if report.step is not None or self._watchdog.is_waiting:
            self._is_left_behind = False
            self._has_warned = False

    def timer_set(self, pid: int) -> None:
        """Record that a worker has set a torchelastic watchdog timer, which counts as progress."""
        self._record_progress(self._now, is_step=self.steps.timer_set(pid), should_arm=False)

    def poll(self, state_of: Callable[[int], str], *, reports_lost: bool = False) -> None:
        """Resume the timeout if a worker that paused it has exited or is suspended.

        A worker pauses the timeout either explicitly or by reporting that it is waiting for its peers.

        Args:
            state_of: returns the state of a PID: ``T`` if it is suspended, or ``X`` if it has exited.
            reports_lost: whether progress reports may have been lost. If so, the idle time is reset.
        """
        now = self._now
        self._watchdog.skip(inf if reports_lost else 0.0, now)
        # Enable suspension detection. ``poll`` runs periodically, so a long gap between calls means that
        # the agent itself was suspended.
        self._suspensions.threshold_s = max(0.25, 4 * self.interval_s)
        for pid in {*self._latest, *self._in_groups}:
            if (letter := state_of(pid)) == "X":
                self._latest.pop(pid, None)
                self._limit.set_timeout(pid, 0.0)
                self._watchdog.step(Signal.LEAVE, now, pid)
                self._stop_tracking_collectives(pid, "the processes that ran collectives have exited")
            elif letter == "T" and (last := self._latest.get(pid)) and (last.paused or last.waiting):
                self._watchdog.step(Signal.RESUME, now, pid)

    def local_idle_s(self) -> tuple[float, bool]:
        """Return this node's idle time, and whether to request the idle times of the other nodes.

        Hang detection uses the minimum idle time across all nodes. The other nodes' times are requested if
        this node's time is finite and exceeds a quarter of the timeout. This node's idle time is:

        - Infinity if all local workers are waiting for peers, so that the other nodes determine the minimum.
        - 0 if a worker has explicitly paused the timeout.
        - In all other cases, the time since any local worker last made progress.
        """
        idle_s = self._watchdog.idle_s(self._now)
        timeout_s = min(self._timeout_s(), self._still_limit_s() or inf)
        return inf if self._watchdog.is_waiting else idle_s, idle_s > timeout_s / 4

    def local_still_s(self) -> float:
        """Return how long this node's workers have stood still, or 0 if that must not cause a restart."""
        if not self._still_limit_s() or self.restart_obstacle:
            return 0.0
        now = self._now
        return inf if self._watchdog.is_waiting else min(self._watchdog.idle_s(now), now - self._moved_at)

    def update_global_still_s(self, still_s: float) -> None:
        """Record the minimum of ``local_still_s`` across all nodes."""
        self._others_moved_at = max(self._others_moved_at, self._now - still_s)

    @property
    def startup_limit_s(self) -> float:
        """How long restarted workers may stand still before they report their timeout, or 0."""
        return self._limit.startup_limit_s

    def adopt_startup_limit(self, limit_s: float) -> None:
        self._limit.adopt_startup_limit(limit_s)

    def world_status(self) -> WorldStatus:
        if self._has_manager or not self._limit.limit_s:
            return WorldStatus()
        quiet_s = min(self._watchdog.idle_s(self._now), self._now - self._active_at)
        return WorldStatus(
            self.last_step, self._pace.step_s or 0.0, 0.0 if self.restart_obstacle else quiet_s
        )

    def wants_positions(self) -> bool:
        """Return whether the workers have been idle for so long that their stacks should be sampled."""
        idle_s = self._watchdog.idle_s(self._now)
        if self._is_left_behind and 0 < self._restart_after_s / 4 < idle_s:
            return True
        if 0 < self._still_limit_s() / 4 < idle_s:
            return not self.restart_obstacle
        self._positions = None
        self._activity = None
        return False

    def on_positions(self, positions: object) -> None:
        """Record a sample of the stacks. None means that they are unknown, so the workers may be moving."""
        values = [*positions.values()] if isinstance(positions, dict) else []
        self._activity = next((activity for activity in Activity if activity in values), None)
        if self._activity or positions is None or self._positions not in (None, positions):
            self._moved_at = self._now
        if self._activity is Activity.CHILD_PROCESS:
            self._child_seen_at = self._now
        self._positions = positions

    def update_global_idle_s(self, idle_s: float) -> None:
        """Record the minimum idle time across all nodes, so that progress on any node counts."""
        self._other_nodes.step(Signal.PROGRESS, self._now - idle_s)

    def check(self, reports_collectives: Callable[[int], bool] = lambda pid: True) -> ProgressAlert | None:
        """Return an alert if the workers stall: once shortly before the timeout, and once on expiry.

        ``reports_collectives`` returns whether the process with a given PID still reports its collectives.
        """
        now = self._now
        alert = self._alert
        idle_s = self._idle_s(now)
        timeout_s = self._timeout_s()
        no_restart_reason = self._no_restart_reason()
        # First choose the timeout. If the progress timeout would only warn, the one for a replica that is
        # left behind applies, or else the limit on standing still.
        if self._is_left_behind and no_restart_reason and self._restart_after_s:
            # Time spent waiting for a child process does not count, because the child may be working.
            with_child_s = max(0.0, idle_s - (now - self._child_seen_at))
            timeout_s = self._restart_after_s + with_child_s
            no_restart_reason = ""
        restart_in_s = None
        if (limit_s := self._still_limit_s()) and idle_s > min(timeout_s, limit_s) / 4:
            # Warn halfway to the limit at the latest, because the restart must follow a warning.
            timeout_s = min(timeout_s, limit_s / 2)
            obstacle = self.restart_obstacle
            still_s = min(idle_s, now - max(self._moved_at, self._others_moved_at))
            self._limit.observe(still_s)
            no_restart_reason = obstacle or no_restart_reason
            restart_in_s = None if obstacle else max(0.0, limit_s - still_s)
        # The last stage: the restart that a warning has announced is due.
        if alert and alert.restart_in_s is not None and restart_in_s == 0:
            self._alert = ProgressAlert(self.describe(idle_s))
            return self._alert
        expects_progress = self._watchdog.is_armed or self._expects_reports or self._steps_in_round > 0
        # Being left behind gets one immediate warning, which is not a stage of the alert.
        if self._is_left_behind and not self._has_warned and self.interval_s < idle_s < timeout_s:
            self._has_warned = True
            self._alert = None
            because = no_restart_reason or f"it has {timeout_s - idle_s:.0f} s left to return"
            return ProgressAlert(self.describe(idle_s), is_early=False, no_restart_reason=because)
        if idle_s < STACK_DUMP_FRACTION * timeout_s:
            self._alert = None
            return None
        if alert is None:
            self._alert = ProgressAlert("", is_early=True, expects_progress=expects_progress)
            return self._alert
        # The second stage. Restarted workers are armed before their first step, so add time for startup.
        is_restarting = self._is_starting and self._watchdog.is_armed
        startup_allowance_s = GAP_FACTOR * self._startup_s if is_restarting else 0.0
        if not alert.is_early or idle_s < timeout_s + startup_allowance_s:
            return None
        why = self.describe(idle_s)
        # Missing reports are no evidence of a hang if a worker has stopped reporting its collectives.
        for pid in [pid for pid in self._in_groups if not reports_collectives(pid)]:
            self._stop_tracking_collectives(
                pid, "the workers no longer run the hook that reports their collectives"
            )
            no_restart_reason = no_restart_reason if self._expects_reports else self._no_restart_reason()
        # Allow more time after the restart, in case the workers were slow rather than hung.
        if is_restarting:
            self._startup_s = max(self._startup_s, now - self._began_at)
        elif not no_restart_reason:
            self._timed_out_step = self._current_step()
            self._retry_timeout_s = GAP_FACTOR * idle_s
        self._alert = ProgressAlert(
            why, False, no_restart_reason, expects_progress, restart_in_s, self._activity
        )
        return self._alert

    def begin_round(self, restart_count: int, ranks: Mapping[int, int], next_ranks: Collection[int]) -> int:
        """Prepare for new workers. Return the number of consecutive restarts that reached no new step.

        Args:
            restart_count: the job's restart count.
            ranks: the global ranks of the previous workers, by PID.
            next_ranks: the global ranks of the new workers.
        """
        count = self.steps.end_round(restart_count, ranks)
        # A script may report on some ranks only, and this node may get other ranks in the new round.
        self._reporting_ranks |= {ranks[pid] for pid in self._reporters if pid in ranks}
        self._begin(self._now, expects_reports=not self._reporting_ranks.isdisjoint(next_ranks))
        return count

    def _record_progress(self, now: float, *, is_step: bool, should_arm: bool) -> None:
        if self._steps_in_round:
            is_warmup = self._steps_in_round < WARMUP_STEPS
            self._pace.observe(self._watchdog.idle_s(now), is_step, is_warmup=is_warmup)
        if should_arm and self._is_starting:
            self._is_starting = False
            self._startup_s = max(self._startup_s, now - self._began_at)
        self._watchdog.step(Signal.ARM if should_arm else Signal.PROGRESS, now)
        if is_step:
            self._steps_in_round += 1
        self._alert = None
        if should_arm and self._current_step() > self._timed_out_step:
            self._retry_timeout_s = 0.0

    def _stop_tracking_collectives(self, pid: int, why: str) -> None:
        if self._in_groups == {pid} and not self._expects_reports:
            self._disarm(why)
        self._in_groups.discard(pid)

    def _disarm(self, why: str) -> None:
        self._unarmed_reason = why
        self._watchdog.step(Signal.DISARM, 0.0)

    def _current_step(self) -> int:
        return max(self.steps.last.values(), default=self._steps_in_round)

    def _idle_s(self, now: float) -> float:
        return min(self._watchdog.idle_s(now), self._other_nodes.idle_s(now))

    def _timeout_s(self) -> float:
        floor_s = max(MIN_AUTO_TIMEOUT_S, GAP_FACTOR * self._pace.longest_s, self._retry_timeout_s)
        return self._fixed_timeout_s or self._pace.timeout_s(floor_s)

    def _still_limit_s(self) -> float:
        """Return how long the workers may stand still before they are restarted.

        Return 0 if the workers are not training, or if another timeout restarts them.
        """
        if self._is_left_behind:
            # The timeout for that case does not act if it had expired before the replica was left behind.
            is_announced = self._alert is not None and self._alert.restart_in_s is not None
            if not is_announced or self._idle_s(self._now) < self._restart_after_s:
                return 0.0
        applies = (self._watchdog.is_armed or self.startup_limit_s) and self._no_restart_reason()
        return self._limit.limit_s if applies else 0.0

    def _no_restart_reason(self) -> str:
        """Return why an expired progress timeout only warns, or an empty string if it restarts."""
        if not self.is_enforced:
            return "--progress-timeout is not set"
        if not self._watchdog.is_armed:
            return self._unarmed_reason
        pace = self._pace
        is_confident = (
            pace.steps >= MIN_OBSERVED_STEPS
            and pace.observed_s >= MIN_OBSERVED_TIME_FACTOR * pace.timeout_s(MIN_AUTO_TIMEOUT_S)
        )
        return "" if self._fixed_timeout_s or is_confident else "too few steps have been observed"

    def describe(self, idle_s: float) -> str:
        if self.steps.last:
            usual = "" if self._pace.step_s is None else f" (typical step time: {self._pace.step_s:.2f} s)"
            text = f"no step for {idle_s:.0f} s after step {max(self.steps.last.values())}{usual}"
        elif self._expects_reports:
            text = f"no progress for {idle_s:.0f} s"
        elif self._steps_in_round:
            text = f"no collective progress for {idle_s:.0f} s"
        else:
            text = f"no step or collective for {idle_s:.0f} s after the workers started"
        return f"this replica was left behind; {text}" if self._is_left_behind else text
