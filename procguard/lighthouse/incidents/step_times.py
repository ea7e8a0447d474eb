"""Tracks a job's cumulative training time per step, to estimate how much time a rollback loses.

Memory use is bounded by downsampling. At first, every step is sampled. Whenever there are more than
``SAMPLES_MAX`` samples, every other one is dropped and the sampling stride doubles. Times between samples are
interpolated.
"""

from __future__ import annotations

from bisect import bisect_right

SAMPLES_MAX = 1_000


class StepTimes:
    """Maps a step number to the total training time up to that step."""

    def __init__(self) -> None:
        self._steps: list[int] = []
        self._seconds: list[float] = []
        self._stride = 1
        self._last = (0, 0.0)

    def record(self, step: int, seconds: float) -> None:
        """Record that the first ``step`` steps took ``seconds`` in total."""
        self._last = step, seconds
        if self._steps and step < self._steps[-1] + self._stride:
            return
        self._steps.append(step)
        self._seconds.append(seconds)
        if len(self._steps) > SAMPLES_MAX:
            self._steps = self._steps[::2]
            self._seconds = self._seconds[::2]
            self._stride *= 2

    def seconds_at(self, step: int) -> float:
        if not self._steps or step <= self._steps[0]:
            return self._seconds[0] if self._seconds else 0.0
        index = bisect_right(self._steps, step)
        mark = self._steps[index - 1]
        seconds = self._seconds[index - 1]
        next_mark, next_seconds = (
            (self._steps[index], self._seconds[index]) if index < len(self._steps) else self._last
        )
        if next_mark <= mark:
            return seconds
        return seconds + (next_seconds - seconds) * min(1.0, (step - mark) / (next_mark - mark))

    def roll_back(self, step: int) -> None:
        """Forget everything after ``step``, because the job repeats those steps."""
        seconds = self.seconds_at(step)
        kept = bisect_right(self._steps, step)
        del self._steps[kept:], self._seconds[kept:]
        self._last = step, seconds
