"""Detects when the workers of one node stop making progress. Does no I/O.

``on_report`` receives the script's steps, or its collectives if it reports no steps. ``Investigator`` calls
``check`` about once per second. Suppose that a job takes snapshots, has no ``--progress-timeout``, and hangs:

- At 45 s without progress (*idle* time), an early alert requests the workers' stacks.
- At 60 s, the automatic timeout expires. That is only a warning, because the script may be evaluating.
- Later, ``on_positions`` receives samples of the stacks. Idle workers whose stacks do not move *stand still*.
- Once all nodes have stood still for the ``HangLimit``, say 600 s, the last alert restarts the workers.

In two cases, the timeout itself restarts them (``_choose_timeout``):

- ``--progress-timeout`` is set, and the timeout is *armed*: normally from the first step until training ends.
- The workers are a replica that is *left behind*: the other replicas train without it. The timeout is then
  that of the script's ``Manager``.

A *round* is one start of the workers. ``GroupLoop`` sets ``restart_obstacle`` and ``is_on_trial``. A
``Watchdog`` measures the idle time, which excludes declared pauses and times in which all workers wait for
peers. A timeout exceeds the longest known delay by ``GAP_FACTOR``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from enum import Enum, auto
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


class _Stage(Enum):
    """How far the alerts for the current stall have come."""

    NO_ALERT = auto()
    STACKS_REQUESTED = auto()
    RESTART_ANNOUNCED = auto()
    """A warning has said that a restart follows if the workers keep standing still."""
    DONE = auto()


class _Timeout(NamedTuple):
    """The timeout that applies now, and what follows its expiry."""

    seconds: float
    why_only_warn: str
    """Empty if the expiry restarts the workers."""
    restart_in_s: float | None = None
    """The time until the restart for standing still, if one is possible."""


class _Movement:
    """Tracks whether idle workers still move: they run collectives, or their stacks change."""

    def __init__(self, now: float) -> None:
        self.local_at = now
        self.any_node_at = now
        self.collective_at = now
        self.child_seen_at = -inf
        self.activity: Activity | None = None
        self._positions: object = None

    def add_collective(self, now: float) -> None:
        self.local_at = now
        self.collective_at = now

    def add_sample(self, positions: object, now: float) -> None:
        values = [*positions.values()] if isinstance(positions, dict) else []
        self.activity = next((activity for activity in Activity if activity in values), None)
        if self.activity or positions is None or self._positions not in (None, positions):
            self.local_at = now
        if self.activity is Activity.CHILD_PROCESS:
            self.child_seen_at = now
        self._positions = positions

    def forget_sample(self) -> None:
        self._positions = None
        self.activity = None

    def still_s(self, now: float) -> float:
        return now - max(self.local_at, self.any_node_at)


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
        is_on_trial: whether a warm restart has yet to complete a step. Only ``Investigator`` reads it.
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
        self._movement = _Movement(now)
        self._limit.begin_round(is_one_world=not self._has_manager)
        self._latest_reports: dict[int, Report] = {}
        self._reporting_pids: set[int] = set()
        """The PIDs that have reported progress in this round. Collectives count only while there is none."""
        self._collective_pids: set[int] = set()
        self._left_behind_timeout_s = 0.0
        """The ``Manager``'s timeout for a replica that is left behind, or 0."""
        self._is_left_behind = False
        self._has_warned_left_behind = False
        self._stage = _Stage.NO_ALERT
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
            self._movement.local_at = min(now, self._movement.local_at + suspended_s)

    @property
    def has_active_alert(self) -> bool:
        """Whether ``check`` has returned an alert and the workers have made no progress since."""
        return self._stage is not _Stage.NO_ALERT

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
        """Handle a report of a worker's listener, of the launcher's hook in a worker, or of the script."""
        if report.is_left_behind:
            self._on_left_behind()
        elif report.collectives is False:
            self._stop_tracking_collectives(report.pid, "the process group has been destroyed")
        elif report.state is None:
            self._on_collective(report.pid)
        else:
            self._on_trainer_report(report, report.state, self._now)

    def _on_left_behind(self) -> None:
        # Workers that all wait for peers are not stuck in the script.
        self._is_left_behind = not self._watchdog.is_waiting
        # Healing suspends the timeout, but no longer excuses a worker once its peers have moved on.
        for healer in [progress.pid for progress in self._latest_reports.values() if progress.is_healing]:
            self._watchdog.step(Signal.RESUME, self._now, healer)

    def _on_collective(self, pid: int) -> None:
        self._collective_pids.add(pid)
        self._movement.add_collective(self._now)
        if not self._reporting_pids:
            self._was_timed_by_collectives = not self._expects_reports
            self._record_progress(self._now, is_step=True, should_arm=self._was_timed_by_collectives)

    def _on_trainer_report(self, report: Report, state: Signal, now: float) -> None:
        """Apply a worker's full status: its timeouts, its progress, and whether it waits.

        ``state`` is ``PAUSE``, ``WAIT``, ``RESUME`` (running), or ``LEAVE`` (running, and reports no waits).
        """
        self._limit.set_timeout(report.pid, report.hang_timeout_s)
        if report.step is not None:
            if not self.steps.last:
                self._limit.record_startup(now - self._began_at)
            self._limit.step_completed(report.step, now)
        # Only a ``Manager`` sends this timeout.
        if report.restart_timeout_s is not None:
            self._left_behind_timeout_s = report.restart_timeout_s
            self._has_manager = True
            if not self._expects_reports:  # earlier collectives were part of startup, not training
                self._expects_reports = True
                self._is_starting = True
                self._was_timed_by_collectives = False
                self._disarm("the timeout starts at the first step")
        if report.step is not None or report.progress:
            self._reporting_pids.add(report.pid)
            self._expects_reports = True
            is_step = report.step is None or self.steps.report(report.pid, report.step)
            self._record_progress(now, is_step=is_step, should_arm=True)
        elif report.is_done:
            self._disarm("training has ended")
        elif not (report.is_state or report.waiting):  # ``is_state`` only updates the pause or wait
            self._record_progress(now, is_step=False, should_arm=False)
        self._latest_reports[report.pid] = report
        if report.is_resuming and self.startup_limit_s and not self.is_enforced:
            state = Signal.LEAVE  # ignore the pause for loading, which the startup limit allows for
        if not (report.is_healing and self._is_left_behind):
            self._watchdog.step(state, now, report.pid)
        if report.step is not None or self._watchdog.is_waiting:
            self._is_left_behind = False
            self._has_warned_left_behind = False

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
        for pid in {*self._latest_reports, *self._collective_pids}:
            if (letter := state_of(pid)) == "X":
                self._latest_reports.pop(pid, None)
                self._limit.set_timeout(pid, 0.0)
                self._watchdog.step(Signal.LEAVE, now, pid)
                self._stop_tracking_collectives(pid, "the processes that ran collectives have exited")
            elif letter == "T" and (last := self._latest_reports.get(pid)) and (last.paused or last.waiting):
                self._watchdog.step(Signal.RESUME, now, pid)

    def reset_idle_time(self) -> None:
        """Excuse the time since the last progress, as for a worker that waits for its user."""
        self._watchdog.skip(inf, self._now)

    def wants_positions(self) -> bool:
        """Return whether the workers have been idle for so long that their stacks should be sampled."""
        idle_s = self._watchdog.idle_s(self._now)
        if self._is_left_behind and 0 < self._left_behind_timeout_s / 4 < idle_s:
            return True
        if 0 < self._still_limit_s() / 4 < idle_s:
            return not self.restart_obstacle
        self._movement.forget_sample()
        return False

    def on_positions(self, positions: object) -> None:
        """Record a sample, which maps each PID to its stack, or to the ``Activity`` that keeps it there.

        None means that the stacks are unknown, so the workers may be moving.
        """
        self._movement.add_sample(positions, self._now)

    def check(self, reports_collectives: Callable[[int], bool] = lambda pid: True) -> ProgressAlert | None:
        """Return an alert if the workers stall: once shortly before the timeout, and once on expiry.

        ``reports_collectives`` returns whether the process with a given PID still reports its collectives.
        """
        idle_s = self._idle_s(self._now)
        timeout = self._choose_timeout(idle_s)
        if self._stage is _Stage.RESTART_ANNOUNCED and timeout.restart_in_s == 0:
            self._stage = _Stage.DONE
            return ProgressAlert(self.describe(idle_s))
        # Being left behind gets one immediate warning, after which the stages begin again.
        if (
            self._is_left_behind
            and not self._has_warned_left_behind
            and self.interval_s < idle_s < timeout.seconds
        ):
            self._has_warned_left_behind = True
            self._stage = _Stage.NO_ALERT
            because = timeout.why_only_warn or f"it has {timeout.seconds - idle_s:.0f} s left to return"
            return ProgressAlert(self.describe(idle_s), is_early=False, no_restart_reason=because)
        if idle_s < STACK_DUMP_FRACTION * timeout.seconds:
            self._stage = _Stage.NO_ALERT
            return None
        if self._stage is _Stage.NO_ALERT:
            self._stage = _Stage.STACKS_REQUESTED
            return ProgressAlert("", is_early=True, expects_progress=self._expects_progress())
        if self._stage is _Stage.STACKS_REQUESTED:
            return self._expire_if_due(timeout, idle_s, reports_collectives)
        return None

    def _choose_timeout(self, idle_s: float) -> _Timeout:
        """Return the progress timeout, unless that would only warn and another limit applies."""
        now = self._now
        timeout = _Timeout(self._timeout_s(), self._why_only_warn())
        if self._is_left_behind and timeout.why_only_warn and self._left_behind_timeout_s:
            # Time spent waiting for a child process does not count, because the child may be working.
            with_child_s = max(0.0, idle_s - (now - self._movement.child_seen_at))
            timeout = _Timeout(self._left_behind_timeout_s + with_child_s, why_only_warn="")
        if (limit_s := self._still_limit_s()) and idle_s > min(timeout.seconds, limit_s) / 4:
            still_s = min(idle_s, self._movement.still_s(now))
            self._limit.observe(still_s)
            return _Timeout(
                # Warn halfway to the limit at the latest, because the restart must follow a warning.
                seconds=min(timeout.seconds, limit_s / 2),
                why_only_warn=self.restart_obstacle or timeout.why_only_warn,
                restart_in_s=None if self.restart_obstacle else max(0.0, limit_s - still_s),
            )
        return timeout

    def _expire_if_due(
        self, timeout: _Timeout, idle_s: float, reports_collectives: Callable[[int], bool]
    ) -> ProgressAlert | None:
        """Return the timeout's warning or restart, once it has expired."""
        # Restarted workers are armed before their first step, so add time for startup.
        is_restarting = self._is_starting and self._watchdog.is_armed
        startup_allowance_s = GAP_FACTOR * self._startup_s if is_restarting else 0.0
        if idle_s < timeout.seconds + startup_allowance_s:
            return None
        alert = ProgressAlert(
            self.describe(idle_s),
            no_restart_reason=timeout.why_only_warn,
            expects_progress=self._expects_progress(),
            restart_in_s=timeout.restart_in_s,
            activity=self._movement.activity,
        )
        # Missing reports are no evidence of a hang if a worker has stopped reporting its collectives.
        for pid in [pid for pid in self._collective_pids if not reports_collectives(pid)]:
            self._stop_tracking_collectives(
                pid, "the workers no longer run the hook that reports their collectives"
            )
            if not self._expects_reports:
                alert = alert._replace(no_restart_reason=self._why_only_warn())
        # Allow more time after the restart, in case the workers were slow rather than hung.
        will_restart = not alert.no_restart_reason
        if is_restarting:
            self._startup_s = max(self._startup_s, self._now - self._began_at)
        elif will_restart:
            self._timed_out_step = self._current_step()
            self._retry_timeout_s = GAP_FACTOR * idle_s
        self._stage = _Stage.DONE if alert.restart_in_s is None else _Stage.RESTART_ANNOUNCED
        return alert

    def _expects_progress(self) -> bool:
        return self._watchdog.is_armed or self._expects_reports or self._steps_in_round > 0

    def begin_round(self, restart_count: int, ranks: Mapping[int, int], next_ranks: Collection[int]) -> int:
        """Prepare for new workers. Return the number of consecutive restarts that reached no new step.

        Args:
            restart_count: the job's restart count.
            ranks: the global ranks of the previous workers, by PID.
            next_ranks: the global ranks of the new workers.
        """
        count = self.steps.end_round(restart_count, ranks)
        # A script may report on some ranks only, and this node may get other ranks in the new round.
        self._reporting_ranks |= {ranks[pid] for pid in self._reporting_pids if pid in ranks}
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
        self._stage = _Stage.NO_ALERT
        if should_arm and self._current_step() > self._timed_out_step:
            self._retry_timeout_s = 0.0

    def _stop_tracking_collectives(self, pid: int, why: str) -> None:
        if self._collective_pids == {pid} and not self._expects_reports:
            self._disarm(why)
        self._collective_pids.discard(pid)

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
            # The Manager's timeout normally restarts such a replica. But if the replica is left behind only
            # after the warning, and that timeout has already passed, the stages do not begin again. Only the
            # announced restart can then end the hang.
            is_announced = self._stage is _Stage.RESTART_ANNOUNCED
            if not is_announced or self._idle_s(self._now) < self._left_behind_timeout_s:
                return 0.0
        applies = (self._watchdog.is_armed or self.startup_limit_s) and self._why_only_warn()
        return self._limit.limit_s if applies else 0.0

    def _why_only_warn(self) -> str:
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

    # --- the exchange with other nodes, whose progress also counts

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
        return (
            inf
            if self._watchdog.is_waiting
            else min(self._watchdog.idle_s(now), now - self._movement.local_at)
        )

    def update_global_still_s(self, still_s: float) -> None:
        """Record the minimum of ``local_still_s`` across all nodes."""
        self._movement.any_node_at = max(self._movement.any_node_at, self._now - still_s)

    @property
    def startup_limit_s(self) -> float:
        """How long restarted workers may stand still before they report their timeout, or 0."""
        return self._limit.startup_limit_s

    def adopt_startup_limit(self, limit_s: float) -> None:
        self._limit.adopt_startup_limit(limit_s)

    def world_status(self) -> WorldStatus:
        if self._has_manager or not self._limit.limit_s:
            return WorldStatus()
        quiet_s = min(self._watchdog.idle_s(self._now), self._now - self._movement.collective_at)
        return WorldStatus(
            self.last_step, self._pace.step_s or 0.0, 0.0 if self.restart_obstacle else quiet_s
        )

    def update_global_idle_s(self, idle_s: float) -> None:
        """Record the minimum idle time across all nodes, so that progress on any node counts."""
        self._other_nodes.step(Signal.PROGRESS, self._now - idle_s)
