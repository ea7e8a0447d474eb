"""Tracks a job's committed steps to derive its step time, stall threshold, goodput and throughput history.

The lighthouse (the quorum server) learns of commits from heartbeats and quorum requests, so timestamps are
accurate to one heartbeat interval. A *run* lasts until the job finishes or has no replicas left.

``HealthMonitor`` sets ``configured_size`` and ``commits_at_last_join``. The first steps after a join may be
slow, so they count as warm-up. ``hangs`` raises ``longest_job_idle_s``, so that a common delay, such as an
evaluation, evicts no replica.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.system.progress import WARMUP_STEPS, StepTimeEstimator
from procguard.wire.messages import capped
from procguard.wire.snapshot_messages import ThroughputSample

STALL_FLOOR_S = 10.0
FIRST_STEP_S = 600.0
"""The stall threshold before the first commit, which may include compilation."""
WARM_UP_FLOOR_S = 60.0
"""The minimum stall threshold during warm-up. Once enough steps are timed, ``STALL_FLOOR_S`` replaces it."""
SAMPLE_S = 1.0
HISTORY_MAX = 240


class _Interval(NamedTuple):
    end: float
    duration_s: float
    steps: int
    replicas: int


class History:
    """The job's throughput as steps per time interval. Adjacent intervals are merged to save memory."""

    def __init__(self) -> None:
        self._intervals: list[_Interval] = []
        self._width_s = SAMPLE_S
        self._start: tuple[float, int] | None = None

    def sample(self, commits: int, replicas: int, step_s: float, now: float) -> None:
        if self._start is None:
            self._start = now, commits
        started_at, commits_at_start = self._start
        duration_s = now - started_at
        steps = capped(commits - commits_at_start)
        # Extend an interval that is shorter than a slow step, which would otherwise show a throughput of 0.
        if duration_s < self._width_s or (not steps and duration_s < 2 * step_s):
            return
        self._intervals.append(_Interval(now, duration_s, steps, replicas))
        self._start = now, commits
        if len(self._intervals) >= HISTORY_MAX:
            self._width_s *= 2
            self._intervals = [
                _Interval(b.end, a.duration_s + b.duration_s, capped(a.steps + b.steps), b.replicas)
                for a, b in zip(self._intervals[::2], self._intervals[1::2], strict=True)
            ]

    def interrupt(self) -> None:
        """Stop recording until the next call to ``sample``."""
        self._start = None

    def view(self, now: float) -> tuple[ThroughputSample, ...]:
        return tuple(
            [
                ThroughputSample(now - interval.end, interval.duration_s, interval.steps, interval.replicas)
                for interval in self._intervals
            ]
        )


class Progress:
    """The training progress of one job.

    Attributes:
        step: the highest step that a replica in the current quorum has reached.
        commits: the number of steps committed since the lighthouse started, including repeated steps.
        has_committed: whether the current run has committed a step.
        replicas: the size of the current quorum.
        configured_size: how many replicas were launched and have not left gracefully, or 0 if unknown.
        longest_job_idle_s: the longest time that all replicas were idle simultaneously. Reset at each commit.
    """

    def __init__(self, stall_timeout_s: float = 0.0) -> None:
        self.step = 0
        self.commits = 0
        self.failed_steps = 0
        self.commits_at_last_join = 0
        self.committed_at: float | None = None
        self._fixed_timeout_s = stall_timeout_s
        self._productive_s = 0.0
        self._available_s = 0.0
        self.end_run()

    def end_run(self) -> None:
        """Reset the statistics of the current run, but keep the job's totals."""
        self.has_committed = False
        self.failed_in_a_row = 0
        self.replicas = 0
        self.configured_size = 0
        self._seen_size = 0
        """The size of the largest quorum, minus the replicas that have since left gracefully."""
        self._gap_start: float | None = None
        self._is_disrupted = False
        self.pace = StepTimeEstimator()
        self.longest_job_idle_s = 0.0

    @property
    def full_size(self) -> int:
        """The job's full replica count, including replicas that are down or have never started."""
        return max(self._seen_size, self.configured_size)

    @property
    def has_started(self) -> bool:
        """Whether a quorum has formed in the current run."""
        return self._gap_start is not None

    def resume(self, step: int, replicas: int, now: float) -> None:
        """Start tracking a quorum that formed before the lighthouse restarted."""
        self.step = step
        self.replicas = replicas
        self._seen_size = replicas
        self._gap_start = now

    def on_quorum_formed(self, step: int, replicas: int, now: float, *, after_failure: bool) -> None:
        """Record a new quorum that starts at ``step``, which may roll the job back."""
        self.step = step
        self.replicas = replicas
        self._seen_size = max(self._seen_size, replicas)
        if self._gap_start is None:
            self._gap_start = now
        if after_failure:
            self.failed_steps += 1
            self.failed_in_a_row += 1
            self._is_disrupted = True

    def mark_disrupted(self) -> None:
        """Exclude the current step from the step time estimate, and count its delay as lost time."""
        self._is_disrupted = True

    def pause(self, duration_s: float, now: float) -> None:
        """Exclude ``duration_s`` from the current step's time, for example for a state transfer."""
        if self._gap_start is not None:
            self._gap_start = min(now, self._gap_start + duration_s)

    def record_step(self, step: int, now: float) -> None:
        """Record that a replica in the current quorum has reached ``step``."""
        steps = step - self.step
        if steps <= 0 or self._gap_start is None:
            return
        gap_s = now - self._gap_start
        productive_s = gap_s
        if self._is_disrupted or (
            gap_s > (self._fixed_timeout_s or STALL_FLOOR_S) and gap_s > self.stall_after_s
        ):
            # After a failure or a stall, only the usual step time was useful, and the rest of the gap is
            # lost.
            productive_s = min(gap_s, steps * (self.step_s or 0.0))
        if not self._is_disrupted:
            self.pace.observe(gap_s, steps, is_warmup=self.commits < self.commits_at_last_join + WARMUP_STEPS)
        # Both sums are in replica-seconds, so that a missing replica lowers the goodput.
        self._productive_s += productive_s * min(self.replicas, self.full_size)
        self._available_s += gap_s * self.full_size
        self.step = step
        self.commits += steps
        self._gap_start = now
        self.committed_at = now
        self.longest_job_idle_s = 0.0
        self.has_committed = True
        self._is_disrupted = False
        self.failed_in_a_row = 0

    @property
    def step_s(self) -> float | None:
        """The usual time per step."""
        return self.pace.step_s

    @property
    def stall_after_s(self) -> float:
        """The time without a commit after which the job counts as stalled."""
        if self._fixed_timeout_s:
            return self._fixed_timeout_s
        if self.step_s is None:
            return WARM_UP_FLOOR_S if self.failed_steps else FIRST_STEP_S
        return self.pace.timeout_s(STALL_FLOOR_S if self.pace.steps >= WARMUP_STEPS else WARM_UP_FLOOR_S)

    def gap_s(self, now: float) -> float:
        """Return the time since the first quorum or the last commit, whichever is later, excluding pauses."""
        return 0.0 if self._gap_start is None else now - self._gap_start

    def goodput(self, now: float) -> float | None:
        """Return the fraction of time spent on useful training. A replica that is down counts as idle."""
        gap_s = self.gap_s(now)
        lost_s = gap_s if self._is_disrupted or gap_s > self.stall_after_s else 0.0
        available_s = self._available_s + lost_s * self.full_size
        return min(1.0, self._productive_s / available_s) if self.commits and available_s > 0 else None

    def replica_left(self) -> None:
        """Record that a replica has left gracefully, so that its absence does not lower the goodput."""
        self._seen_size = max(1, self._seen_size - 1)
        self.configured_size = max(0, self.configured_size - 1)
