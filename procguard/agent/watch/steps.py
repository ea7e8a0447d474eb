"""How far the workers of a node are, and whether restarts bring them any further.

A worker says which step it has done (``procguard.client.step_reports``). One that only sets timers has done a
step when it sets its second one. Of a worker that never says anything nothing is concluded: nor of a node on
which none of those is that have spoken so far, for often only rank 0 does.

Pure.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple


class StepReport(NamedTuple):
    """``step`` None: the worker says that no steps are to be expected, or that they are again."""

    pid: int
    step: int | None
    is_paused: bool
    is_progress: bool = False
    """Progress within a step, which resets the timeout but does not count as a new step."""


class CollectivesReport(NamedTuple):
    """A worker's collectives advanced. ``has_steps`` means that its script can report steps itself."""

    pid: int
    has_steps: bool


class WaitReport(NamedTuple):
    """A worker is waiting in a Manager's collective. It repeats this for as long as it does."""

    pid: int


Report = StepReport | CollectivesReport | WaitReport


def parse(line: bytes) -> Report | None:
    """None: the line is about something else."""
    try:
        fields = json.loads(line)
        if "waiting" in fields:
            return WaitReport(int(fields["pid"]))
        if "collectives" in fields:
            return CollectivesReport(int(fields["pid"]), bool(fields["has_steps"]))
        step = int(fields["step"]) if "step" in fields else None
        is_paused = bool(fields["paused"] if step is None else False)
        return StepReport(int(fields["pid"]), step, is_paused, "progress" in fields)
    except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
        return None


class Steps:
    """Those of one node, from round to round.

    Args:
        follows_rollbacks: a round makes progress by passing the previous round, rather than all earlier ones.
    """

    def __init__(self, *, follows_rollbacks: bool = False) -> None:
        self._follows_rollbacks = follows_rollbacks
        self.last: dict[int, int] = {}
        """By pid, in this round."""
        self.paused: set[int] = set()
        """The pids of those that have said so."""
        self.active: set[int] = set()
        """The PIDs that reported a step or other progress in this round."""
        self._best = -1
        self._is_further = False
        self._timed: set[int] = set()
        self._speakers: set[int] = set()
        self._reporters: set[int] = set()
        self._vain_count = 0

    def report(self, report: StepReport) -> bool:
        """Returns whether the node as a whole has made a step in this round."""
        if report.is_progress or report.step is not None:
            self.active.add(report.pid)
        if report.step is None:
            (self.paused.add if report.is_paused else self.paused.discard)(report.pid)
            return report.is_progress
        is_new = report.step > max(self.last.values(), default=-1)
        self.last[report.pid] = report.step
        if report.step > self._best:
            self._best, self._is_further = report.step, True
        return is_new

    def timer_set(self, pid: int) -> bool:
        """The same, of a worker that only sets timers."""
        is_second = pid in self._timed
        self._timed.add(pid)
        self._is_further = self._is_further or is_second
        return is_second

    def end_round(self, ranks: Mapping[int, int], *, was_restart: bool, has_failed: bool) -> int:
        """The round is over.

        Args:
            ranks: global ranks by pid.
            was_restart: it had followed a failure.
            has_failed: it has ended by one, on whichever node.

        Returns:
            So many restarts in a row have brought no new step.
        """
        self._speakers |= {ranks[pid] for pid in {*self.last, *self._timed} if pid in ranks}
        self._reporters |= {ranks[pid] for pid in self.active if pid in ranks}
        self.active = set()
        if self._is_further:
            self._vain_count = 0
        elif was_restart and has_failed and not self._speakers.isdisjoint(ranks.values()):
            self._vain_count += 1
        if self._follows_rollbacks:
            self._best = max(self.last.values(), default=self._best)
        self.last, self.paused, self._timed, self._is_further = {}, set(), set(), False
        return self._vain_count

    def are_expected_from(self, ranks: Iterable[int]) -> bool:
        """Whether any of these global ranks reported steps in an earlier round."""
        return not self._reporters.isdisjoint(ranks)

    @property
    def best(self) -> int | None:
        """The greatest step so far; None where nobody counts."""
        return None if self._best < 0 else self._best
