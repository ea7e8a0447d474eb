"""Guesses what a script's loop means, and warns of the assumptions that a restart will make.

Scripts that use ``loader.epochs()`` or ``manager.steps()`` get their position from the job. The guesses keep
scripts working that count for themselves. If a wrong guess would change training after a restart, the first
run warns once.

The main question is whether a restarted script continues at the job's epoch (``FROM_JOB``), or needs an empty
*pass* over the loader for each completed epoch (``FROM_ZERO``). At the first pass, ``LoopDriver`` compares
``loop_start`` with that of the job's first run. If that does not settle it, it calls ``Guesses.counting``::

    while loader.epoch < 10:                   FROM_JOB: the job's position bounds the loop
    done = loader.epoch; while done < 10:      FROM_JOB, with a warning: the script has read the position
    while state["epoch"] < 10:                 FROM_JOB, with a warning: its registered state has a counter
    done = 0; while done < 10:                 FROM_ZERO, with a warning
    for epoch in range(10):                    FROM_ZERO

``loop_syntax`` recognizes these forms in the script's running loops. ``LoopDriver``, the loaders and the
Manager call the ``on_*`` methods when they see the script do what each one names.
"""

from __future__ import annotations

import ast
import logging
from collections.abc import Callable
from itertools import cycle
from typing import Any

from procguard.adapters.torch import internals
from procguard.adapters.torch.replicas.loop.loop_syntax import (
    calls_of,
    epoch_loops,
    exits_at_position,
    follows_job,
    has_own_position,
    hides_loop,
    innermost_epoch_loop,
    is_bounded_by_job,
    only_logs,
    running_loops,
    value_of,
)
from procguard.adapters.torch.replicas.loop.position import Counting, LoopStart
from procguard.client.healing.state_tree import by_path
from procguard.system.logs import once_per_console

ASSUMPTIONS = {
    Counting.FROM_JOB: "the loop continues at the job's epoch on its own, and skips no epoch for it",
    Counting.FROM_ZERO: (
        "the loop counts epochs from 0, and gives it an empty pass for each completed epoch. The code around "
        "those passes runs, and a counter begins again unless it is registered"
    ),
}
HAS_COUNTER = "The registered state contains an integer that may be the script's epoch"
LOGGED_READS_MAX = 20
"""Bounds the inspections of a script that logs its position in every step."""
EXPLICIT_FORMS = "To make this explicit, count with loader.epochs(n) or manager.steps(n)"

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Guesses:
    """The evidence about one script. ``reads`` names the methods by which it has used the job's position."""

    def __init__(self) -> None:
        self.reads: set[str] = set()
        self._logged_reads = 0
        self._has_warned = False
        self._has_checked_wrappers = False
        self._was_at_loop_start = False

    def on_read(self, getter: str) -> None:
        """Note that the script has read the job's position through ``getter``, unless it only logs it.

        This is the evidence about a loop that has no ``loop_start``.
        """
        if getter not in self.reads and internals.is_called_by_script(getter):
            if self._logged_reads < LOGGED_READS_MAX and only_logs(getter):
                self._logged_reads += 1
            else:
                self.reads.add(getter)

    def on_load(self) -> None:
        self.reads.add("load_state_dict")

    def warn(self, text: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("%s", text)

    def counting(
        self, has_counter: Callable[[], bool], *, is_told: bool, is_seen: bool, fixed: Counting | None = None
    ) -> Counting:
        """Before the first pass, guess how the script counts epochs.

        Args:
            has_counter: returns whether the registered state may contain the script's epoch.
            is_told: whether the script calls ``set_epoch``, which reveals its epoch, so no warning is due.
            is_seen: whether the loop's variable shows that the loop is at its beginning.
            fixed: the counting to name in the warning, for a caller that ignores the result. Accelerate's
                loader always counts from 0.
        """
        loop, names = innermost_epoch_loop()
        if is_bounded_by_job(loop, names):
            return Counting.FROM_JOB
        counting = Counting.FROM_JOB
        reason = ""
        self._was_at_loop_start = is_seen
        # If the loop is visibly at its beginning, a mere read of the position has not moved it.
        reads = self.reads & {"load_state_dict"} if is_seen else self.reads
        if reads:
            reason = f"The script has used {' and '.join(sorted(reads))} before its loop"
        elif loop is not None and exits_at_position(loop, names):
            reason = "The script's loop ends at an epoch or step of the job"
        elif not is_seen and has_counter():
            reason = HAS_COUNTER
        else:
            counting = Counting.FROM_ZERO
            if isinstance(loop, ast.While):
                reason = "The script loops with while, on its own count"
            elif any(map(has_own_position, [loop, *running_loops()])):
                reason = "The script's loop has a counter of its own, or can end early"
        if reason and not is_told:
            self._assume(reason, ASSUMPTIONS[fixed or counting])
        return counting

    def review(self, has_counter: Callable[[], bool], assumed: Counting = Counting.FROM_JOB) -> None:
        """Before a later pass of a script that counts from 0, warn if a restart would guess differently."""
        if not (self._has_warned or self._was_at_loop_start) and has_counter():
            self._assume(HAS_COUNTER, ASSUMPTIONS[assumed])

    def on_resume(self, step: int) -> None:
        """Warn before the first pass of a resumed loop, because a local step counter leaves no evidence."""
        if not follows_job():
            reason = f"The job is at step {step}, which a local counter misses; use manager.current_step()"
            self._assume(reason, ASSUMPTIONS[Counting.FROM_ZERO])

    def on_irregular_passes(self) -> None:
        if not (self._has_warned or follows_job()):
            self._assume(
                "The script leaves the loader before the end of an epoch, or takes batches with next()",
                "the script keeps track of the steps that it has already trained",
            )

    def on_commit_without_pass(self) -> None:
        """At the first commit of a script that has not looped over the loader, warn of a ``range()`` loop."""
        headers = [loop.iter if isinstance(loop, ast.For) else loop.test for loop in running_loops()]
        if headers and not self.reads and all(ast.unparse(header).startswith("range(") for header in headers):
            self._assume("The script counts its steps with range()", "it is meant to train them all again")

    def on_rate_changed(self) -> None:
        self.warn(
            "The script changes the learning rate between two passes over the loader. ProcGuard assumes that "
            "this code may run again after a restart. Use a prepared scheduler, or count with "
            "loader.epochs(n) and change the rate at the end of the epoch"
        )

    def on_later_loop(self) -> None:
        self.warn(
            "The script begins another loop after it has trained. Its bound counts from the start of the "
            "job, and ProcGuard assumes that the code before it, such as a learning rate decay, may run "
            "again after a restart. Write one loop over loader.epochs(n) or manager.steps(n), and test its "
            "index for such changes"
        )

    def on_second_pass(self) -> None:
        self.warn(
            "The script loops over the loader again in an iteration of loader.epochs(n). ProcGuard assumes "
            "that this begins the next epoch, so a restart there skips the rest of the iteration. To look at "
            "the data, loop over loader.original"
        )

    def on_late_scheduler(self) -> None:
        self.warn(
            "The script steps a scheduler after zero_grad(), a forward pass or a batch has begun the next "
            "step. ProcGuard assumes that the call belongs to that step, so a restart may lose it. Call it "
            "directly after optimizer.step(), or count with manager.steps(n)"
        )

    def check_wrappers(self, iterator: object, *, uses_steps: bool, has_enumerate: bool = True) -> None:
        """Warn if an iterator with a position of its own wraps the loader's ``iterator``."""
        if iterator is None or self._has_checked_wrappers:
            return
        self._has_checked_wrappers = True
        found = internals.referrers(iterator)
        if tuples := [value for value in found if type(value) is tuple]:  # zip holds its iterators in one
            found += internals.referrers(*tuples)
        wrappers = set(map(type, found))
        if cycle in wrappers:
            self.warn(
                "itertools.cycle(loader) repeats the batches of its first pass, which differ after a "
                "restart. Count with manager.steps(n), and call loader.take() for each batch"
            )
        if zip in wrappers and not uses_steps:
            self.warn(
                "The script zips the loader with another iterable. After a restart, ProcGuard assumes that "
                "the other one may begin again while the loader continues. Combine the data in one dataset, "
                "or count with manager.steps(n) and select the other item by the step"
            )
        if enumerate in wrappers and has_enumerate:
            _log.warning(
                "The index of enumerate(loader) begins again after a restart and counts discarded steps. "
                "If it decides anything but logging, write: for i, batch in loader.enumerate()"
            )

    def _assume(self, reason: str, assumption: str) -> None:
        self.warn(f"{reason}. After a restart, ProcGuard assumes that {assumption}. {EXPLICIT_FORMS}")


def running_loop_lines() -> set[int]:
    return {loop.lineno for loop in running_loops()}


def loop_start(outside: set[int]) -> LoopStart | None:
    """Return the values of the script's epoch loops, if all are ``for`` loops over integers or literals.

    For ``for epoch in range(first, total)``, that is the current ``epoch``, and ``total`` as the bound. If a
    restart finds a value that is 3 higher than in the first run, the script has skipped 3 epochs on its own.

    Args:
        outside: the lines of loops to ignore, because they enclose ``prepare()``, like one over experiments.
    """
    loops, names = epoch_loops()
    starts = []
    for loop in loops:
        if loop.lineno in outside:
            continue
        if not isinstance(loop, ast.For) or exits_at_position(loop, names) or hides_loop(loop):
            return None
        target = loop.target.elts[-1] if isinstance(loop.target, ast.Tuple) else loop.target
        value = value_of(ast.unparse(target), names)
        operands = [value_of(ast.unparse(node), names) for node in ast.walk(loop.iter)]
        may_count_remainder = " - " in ast.unparse(loop.iter)  # ``range(total - done)`` always starts at 0
        if type(value) is int and not may_count_remainder:
            bound = max((operand for operand in operands if type(operand) is int), default=0)
            starts.append(LoopStart(value, bound))
        elif not isinstance(loop.iter, (ast.List, ast.Tuple)):  # allows ``for phase in ["train", "val"]``
            return None
    if not starts:
        return None
    # Only the change between runs matters, so nested loops add up.
    return LoopStart(sum(start.value for start in starts), sum(start.bound for start in starts))


def may_be_epoch_counter(state: Any, epoch: int) -> bool:
    # A script may save the last completed epoch, or count from 1.
    return any(type(value) is int and abs(value - epoch) <= 1 for value in by_path(state).values())


def schedule_counts_batches(length: int | None, batches: int | None, batches_per_step: int) -> bool:
    """Guess whether an Accelerate schedule was sized from an unprepared loader of ``batches`` per epoch.

    It was if its ``length``, in scheduler steps, is a whole number of such epochs: 300 is for 100 batches,
    and 250 is not. A length that cannot be read (None) is assumed to be.
    """
    if length is None or not batches:
        return length is None
    # Scripts round the steps of each epoch down or up, or ignore accumulation.
    steps_per_epoch = max(1, batches // batches_per_step), -(-batches // batches_per_step), batches
    if any(length % steps == 0 for steps in steps_per_epoch):
        return True
    # Others round only the total, which then ends less than one step from the end of an epoch.
    into_last_epoch = length * batches_per_step % batches
    return min(into_last_epoch, batches - into_last_epoch) < batches_per_step


def next_call_is_loop() -> bool:
    """Return whether the running ``next()`` is in a loop that expects the iterator to end, as ``for`` does.

    Any other call must get a batch, as in ``next(iter(loader))`` or a loop that renews its iterator.
    """
    statements, _ = next(internals.script_statements(), ([], {}))
    loop = next((statement for statement in statements if isinstance(statement, (ast.For, ast.While))), None)
    if loop is None or calls_of(loop, "iter"):
        return False
    own = statements[0]
    guarded = [
        statement for statement in statements if isinstance(statement, ast.Try) and own in statement.body
    ]
    caught = [
        ast.unparse(handler.type) for statement in guarded for handler in statement.handlers if handler.type
    ]
    # A default value for ``next``, or a handler for ``StopIteration``, shows that the end is expected.
    return any(len(call.args) == 2 for call in calls_of(loop, "next")) or any(
        "StopIteration" in names for names in caught
    )
