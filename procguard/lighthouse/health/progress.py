"""Tracks a job's committed steps: their usual duration, the stall threshold, goodput and throughput history.

Commits are seen through heartbeats and quorum requests, so each time is accurate to one heartbeat interval.
A *gap* is the time between two observed commits, without pauses. A *pause* is a state transfer, or a period
in which a replica has suspended stall detection. A *run* lasts until the job finishes or has no members left.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.system.progress import FIRST_STEPS, Pace
from procguard.wire.snapshot_messages import ThroughputSample

STALL_FLOOR_S = 10.0
FIRST_STEP_S = 600.0
"""The stall threshold before the first commit, which may include compilation."""
WARM_UP_FLOOR_S = 60.0
"""The lowest automatic stall threshold until enough steps have been timed. Then ``STALL_FLOOR_S`` applies."""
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
        duration_s, steps = now - self._start[0], commits - self._start[1]
        if duration_s < self._width_s or (not steps and duration_s < 2 * step_s):
            return
        self._intervals.append(_Interval(now, duration_s, steps, replicas))
        self._start = now, commits
        if len(self._intervals) >= HISTORY_MAX:
            self._width_s *= 2
            self._intervals = [
                _Interval(b.end, a.duration_s + b.duration_s, a.steps + b.steps, b.replicas)
                for a, b in zip(self._intervals[::2], self._intervals[1::2], strict=True)
            ]

    def interrupt(self) -> None:
        """Start a new interval at the next sample, so that the time until then is not recorded."""
        self._start = None

    def view(self, now: float) -> tuple[ThroughputSample, ...]:
        return tuple([ThroughputSample(now - each.end, *each[1:]) for each in self._intervals])


class Progress:
    """The committed steps of one job.

    Attributes:
        step: the highest step that a member of the current quorum has reached.
        commits: steps committed since the lighthouse started, including steps that were repeated.
        committed_at: when the last commit was seen.
        has_committed: whether the current run has committed a step.
        failed_steps: attempts that did not commit.
        failed_in_a_row: failed attempts since the last commit.
        replicas: size of the current quorum.
        full_size: the number of replicas when none is missing.
        joined_at: the value of ``commits`` when a replica last joined.
        shared_delay_s: the longest period in the current step in which no replica made progress.
    """

    def __init__(self, stall_timeout_s: float = 0.0) -> None:
        self.step = self.commits = self.failed_steps = self.joined_at = 0
        self.committed_at: float | None = None
        self._fixed_s = stall_timeout_s
        self._productive_s = self._available_s = 0.0
        self.end_run()

    def end_run(self) -> None:
        """Forget the current run's step times and replica counts. The totals remain."""
        self.has_committed = False
        self.failed_in_a_row = self.replicas = self.full_size = 0
        self._gap_start: float | None = None
        self._is_disturbed = False
        self.pace = Pace()
        self.shared_delay_s = 0.0

    @property
    def has_started(self) -> bool:
        """Whether the current run has had a quorum."""
        return self._gap_start is not None

    def resume(self, step: int, replicas: int, now: float) -> None:
        """Start tracking a quorum that formed before the lighthouse restarted."""
        self.step, self.replicas, self.full_size = step, replicas, replicas
        self._gap_start = now

    def formed(self, step: int, replicas: int, now: float, *, after_failure: bool) -> None:
        """Record a quorum that starts at ``step``, which may be earlier than the job's step."""
        self.step, self.replicas = step, replicas
        self.full_size = max(self.full_size, replicas)
        if self._gap_start is None:
            self._gap_start = now
        if after_failure:
            self.failed_steps += 1
            self.failed_in_a_row += 1
            self._is_disturbed = True

    def disturb(self) -> None:
        """Count the current gap as lost time, and exclude it from the step time estimate."""
        self._is_disturbed = True

    def pause(self, duration_s: float, now: float) -> None:
        """Exclude a pause from the current gap."""
        if self._gap_start is not None:
            self._gap_start = min(now, self._gap_start + duration_s)

    def saw(self, step: int, now: float) -> None:
        """Record that a member of the current quorum has reached ``step``."""
        steps = step - self.step
        if steps <= 0 or self._gap_start is None:
            return
        gap_s = productive_s = now - self._gap_start
        if self._is_disturbed or (gap_s > (self._fixed_s or STALL_FLOOR_S) and gap_s > self.stall_after_s):
            productive_s = min(gap_s, steps * (self.step_s or 0.0))
        if not self._is_disturbed:
            self.pace.observe(gap_s, steps, is_first=self.commits < self.joined_at + FIRST_STEPS)
        self._productive_s += productive_s * min(self.replicas, self.full_size)
        self._available_s += gap_s * self.full_size
        self.step, self.commits = step, self.commits + steps
        self._gap_start = self.committed_at = now
        self.shared_delay_s = 0.0
        self.has_committed, self._is_disturbed, self.failed_in_a_row = True, False, 0

    @property
    def step_s(self) -> float | None:
        """The usual time per step."""
        return self.pace.step_s

    @property
    def stall_after_s(self) -> float:
        """The time without a commit after which the job counts as stalled."""
        if self._fixed_s:
            return self._fixed_s
        if self.step_s is None:
            return WARM_UP_FLOOR_S if self.failed_steps else FIRST_STEP_S
        return self.pace.limit_s(STALL_FLOOR_S if self.pace.steps >= FIRST_STEPS else WARM_UP_FLOOR_S)

    def gap_s(self, now: float) -> float:
        """Time since the last commit or the run's first quorum, without pauses."""
        return 0.0 if self._gap_start is None else now - self._gap_start

    def goodput(self, now: float) -> float | None:
        """Return the replicas' total productive time as a fraction of ``full_size`` * elapsed time."""
        gap_s = self.gap_s(now)
        lost_s = gap_s if self._is_disturbed or gap_s > self.stall_after_s else 0.0
        available_s = self._available_s + lost_s * self.full_size
        return min(1.0, self._productive_s / available_s) if self.commits and available_s > 0 else None

    def replica_left(self) -> None:
        """Record that a replica has left gracefully, so that its absence does not lower the goodput."""
        self.full_size = max(1, self.full_size - 1)
