"""Decides whether one rank's gradient norms are outliers, and whether to repeat or report one. Pure.

``GradientChecker`` calls this in every step. There are two ways to be an outlier. The total norm may be
*extreme*, far above its recent values. Or single tensors may have jumped, by more than their own recent
spread explains. Medians and percentiles are used throughout, so that one outlier does not hide the next.

Repeating a step tells faulty hardware from unusual data, but costs time. So the action depends on the kind::

    jumped, familiar   repeated only if the ``RepeatBudget`` is full
    jumped             repeated if the budget has credit
    extreme            repeated regardless of the budget
    unexplained        also repeated without ``check_outliers=True``; if it cannot be, see ``Rejections``
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import dist, hypot, log
from statistics import median
from typing import NamedTuple

WINDOW = 64
STEPS_MIN = 16
STEPS_MIN_FOR_EXTREMES = 4
DEVIATIONS_MIN = 6.0
"""The limit for a tensor's logarithmic norm, in robust standard deviations."""
SPREAD_MIN = 0.05
"""The smallest such standard deviation."""
JUMP = 2.5
"""An outlier is this many times the last and the usual norm. A loss scale or batch size may double a norm."""
EXTREME = 20.0
ALWAYS_EXTREME = 100.0
"""An extreme norm exceeds the recent 90th percentile by the first factor, or if familiar, by the second."""
UNEXPLAINED = 1e6
"""No data explains a norm of this many times the usual one."""
NEGLIGIBLE = 1e-4
"""Below this fraction of the first steps' norm, a gradient may be the rounding noise of a converged model."""
FAMILIAR_SHAPE = 0.15
FAMILIAR_SIZE = 2.0
"""How far an outlier's distribution over the tensors, and its size, may be from those of a committed one."""
CLIPPED = 4.0
"""A script has clipped an outlier if it is this many times smaller than averaging alone would make it."""
REPEAT_SHARE = 0.01
CREDIT_MAX = 5.0
REPORT_INTERVAL = 100
REPORT_GROWTH = 10.0

Norms = Sequence[float]
"""The norm of each parameter's gradient, or 0 if the parameter has none."""


class Outlier(NamedTuple):
    factor: float
    """The norm of all gradients, relative to its recent median."""
    is_extreme: bool = False
    is_familiar: bool = False
    """Whether it resembles an earlier outlier. Heavy-tailed data has a few kinds, which recur."""
    is_unexplained: bool = False


class NormHistory:
    """The norms of the most recent committed steps."""

    def __init__(self) -> None:
        self._rows: deque[Norms] = deque(maxlen=WINDOW)
        self._totals: deque[float] = deque(maxlen=WINDOW)
        self._outliers: deque[tuple[float, Norms]] = deque(maxlen=WINDOW)
        self._floor = 0.0
        """The total norm below which nothing is an outlier (see ``NEGLIGIBLE``). 0 until there is a
        history.
        """

    def add(self, norms: Norms, outlier: Outlier | None = None) -> None:
        if outlier is not None:
            self._outliers.append((outlier.factor, _shape(norms)))
        if self._rows and len(norms) != len(self._rows[-1]):  # layers were unfrozen
            self._rows.clear()
            self._totals.clear()
            self._outliers.clear()
        if total := hypot(*norms):
            self._rows.append(norms)
            self._totals.append(total)
            if len(self._totals) == STEPS_MIN_FOR_EXTREMES:
                self._floor = NEGLIGIBLE * min(self._totals)

    def recent(self) -> list[Norms]:
        return list(self._rows)[-STEPS_MIN:]

    @property
    def usual(self) -> float | None:
        """The total norm against which an error counts as unexplained, once there are enough steps."""
        return max(median(self._totals), self._floor) if len(self._totals) >= STEPS_MIN_FOR_EXTREMES else None

    def assess(self, norms: Norms, usual_before_resume: float = 0.0) -> Outlier | None:
        """Return how ``norms`` stand out from the history, or None if they do not.

        ``usual_before_resume`` is the ``usual`` norm that was saved with the training state. It is a single
        number, so it can reveal only an unexplained outlier.
        """
        if usual_before_resume and not self._floor:  # this process has yet to collect a history
            factor = hypot(*norms) / max([usual_before_resume, *self._totals])
            return Outlier(factor, is_extreme=True, is_unexplained=True) if factor >= UNEXPLAINED else None
        if len(self._rows) < STEPS_MIN_FOR_EXTREMES or len(norms) != len(self._rows[-1]):
            return None
        total = hypot(*norms)
        usual = median(self._totals)
        # Most steps end here, without a look at single tensors: the total is barely above the usual one.
        if total < max(JUMP / 2 * usual, self._floor):
            return None
        # With the maximum instead of a percentile, one unusual batch would hide the errors after it.
        factor = total / usual
        high = sorted(self._totals)[9 * (len(self._totals) - 1) // 10]
        if total > ALWAYS_EXTREME * high or (total > EXTREME * high and not self._is_familiar(norms, factor)):
            return Outlier(
                factor, is_extreme=True, is_unexplained=total >= UNEXPLAINED * max(usual, self._floor)
            )
        if not self._has_jumped(norms, usual):
            return None
        return Outlier(factor, is_familiar=self._is_familiar(norms, factor))

    def _has_jumped(self, norms: Norms, usual_total: float) -> bool:
        """Return whether the tensors that have jumped are, together, as large as a whole usual gradient.

        A small tensor, such as a bias, may vary widely, so its jump alone does not count.
        """
        # Take the smaller of the last two norms, because the last step may have been an outlier too.
        last = list(map(min, self._rows[-1], self._rows[-2]))
        jumps = [(index, norm) for index, norm in enumerate(norms) if norm > JUMP * last[index]]
        if hypot(*(norm for _, norm in jumps)) < usual_total:  # spares the costlier test below
            return False
        beyond_spread = [norm for index, norm in jumps if self._deviations(index, norm) > DEVIATIONS_MIN]
        return hypot(*beyond_spread) >= usual_total

    def _is_familiar(self, norms: Norms, factor: float) -> bool:
        shape = _shape(norms)
        return any(
            size / FAMILIAR_SIZE < factor < size * FAMILIAR_SIZE and dist(shape, known) < FAMILIAR_SHAPE
            for size, known in self._outliers
        )

    def _deviations(self, index: int, norm: float) -> float:
        """Return by how many robust standard deviations a tensor's logarithmic norm exceeds its median."""
        logs = [log(row[index]) for row in self._rows if row[index]]
        if len(logs) < STEPS_MIN:
            return 0.0
        middle = median(logs)
        if log(norm / JUMP) < middle:
            return 0.0
        # The factor turns the median absolute deviation of a normal distribution into its standard deviation.
        spread = 1.4826 * median([abs(value - middle) for value in logs])
        return (log(norm) - middle) / max(spread, SPREAD_MIN)


class RepeatBudget:
    """Limits repeats to ``REPEAT_SHARE`` of the steps. Every replica sees, and pays for, every repeat."""

    def __init__(self) -> None:
        self._credit = 0.0
        """The repeats that the job can afford. Extreme outliers ignore it, so it can be negative."""

    def on_commit(self, *, wasted_attempts: int) -> None:
        credit = self._credit + REPEAT_SHARE - wasted_attempts
        self._credit = max(-CREDIT_MAX, min(CREDIT_MAX, credit))

    def on_blame(self) -> None:
        """A device that has failed once is likely to fail again, so the next outliers deserve a repeat."""
        self._credit = CREDIT_MAX

    def allows(self, outlier: Outlier) -> bool:
        """Familiar outliers only get credit that would otherwise expire."""
        return outlier.is_extreme or self._credit >= (CREDIT_MAX if outlier.is_familiar else 1)


class Rejections:
    """Decides whether to discard a step with an unexplained outlier that cannot be repeated.

    Args:
        limit: how many attempts at one step may be discarded.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._count = 0
        self._last_norm = 0.0
        """The norm of the last discarded attempt, until a step commits without an outlier."""

    def obstacle(self, norm: float, applied_norm: float, usual_norm: float, contributors: int) -> str:
        """Return what prevents discarding the step, which then commits, or an empty string.

        Args:
            norm: the norm of this rank's own gradients.
            applied_norm: the norm of the averaged gradients, as the script passes them to the optimizer.
            contributors: how many ranks the average has.
        """
        if applied_norm < min(norm / (CLIPPED * contributors), UNEXPLAINED * usual_norm):
            return "it was clipped or left out before the update"
        # A norm of similar size would probably come back in every attempt, and the job would never advance.
        if self._last_norm / EXTREME < norm < self._last_norm * EXTREME:
            return "it recurred after a discarded attempt"
        return (
            "max_retries or the limit on discarded attempts is reached" if self._count >= self._limit else ""
        )

    def on_discard(self, norm: float) -> None:
        self._count = self._count + 1
        self._last_norm = norm

    def on_commit(self, *, had_outlier: bool) -> None:
        self._count = 0
        if not had_outlier:
            self._last_norm = 0.0


class ReportLimit:
    """Allows one report per ``REPORT_INTERVAL`` steps, and earlier ones for much larger outliers."""

    def __init__(self) -> None:
        self._step = -REPORT_INTERVAL
        self._factor = 0.0
        self._omitted = 0

    def admit(self, step: int, outlier: Outlier) -> int | None:
        """Return how many outliers were omitted since the last report, or None to omit this one."""
        if step < self._step + REPORT_INTERVAL and outlier.factor < REPORT_GROWTH * self._factor:
            self._omitted += 1
            return None
        omitted = self._omitted
        self._step = step
        self._factor = outlier.factor
        self._omitted = 0
        return omitted


def _shape(norms: Norms) -> Norms:
    """Return how the gradient is distributed over the tensors, as a unit vector."""
    total = hypot(*norms)
    return [norm / total for norm in norms]


def distance(one: Norms, other: Norms) -> float:
    """Return the largest relative difference of a norm, from 0 to 1.

    Tiny gradients count less, because one that is zero in theory consists of rounding errors.
    """
    if len(one) != len(other):
        return 1.0
    floor = 0.01 * min(hypot(*one), hypot(*other))
    return max(
        (abs(a - b) / max(a, b, floor) for a, b in zip(one, other, strict=True) if a != b), default=0.0
    )
