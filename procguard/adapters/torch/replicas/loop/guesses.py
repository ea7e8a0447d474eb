"""Every guess about what a script's loop means.

Scripts that use ``loader.epochs()`` or ``manager.steps()`` need none. The guesses keep scripts working that
count for themselves. If a wrong guess would change training after a restart, the first run warns once.

The main question is whether a restarted script counts its epochs from 0, or continues at the job's epoch. The
evidence is whether it has read the job's position, whether its registered state holds something like an
epoch, and the syntax of its running loops. ``internals.script_statements`` supplies that syntax: for each of
the script's frames, the statements around the running line, innermost first, and the frame's variables. A
*pass* is one iteration over the loader.

``LoopDriver.skip_pass`` acts on the answer. With ``FROM_ZERO``, the script gets an empty pass for each
completed epoch. With ``FROM_JOB``, it gets none.
"""

from __future__ import annotations

import ast
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from itertools import cycle
from typing import Any

from procguard.adapters.torch import internals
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
        self._is_seen = False

    def on_read(self, getter: str) -> None:
        """Note that the script has read the job's position through ``getter``, unless it only logs it.

        This is the evidence about a loop that has no ``loop_start``.
        """
        if getter not in self.reads and internals.is_called_by_script(getter):
            if self._logged_reads < LOGGED_READS_MAX and _only_logs(getter):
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
            is_told: whether ``set_epoch`` makes the guess irrelevant.
            is_seen: whether the loop's variable shows that the loop is at its beginning.
            fixed: what the front end assumes despite any evidence. Accelerate's loader always counts from 0.
        """
        (loop, *_), names = _epoch_loops()
        if _is_bounded_by_job(loop, names):
            return Counting.FROM_JOB
        counting = Counting.FROM_JOB
        reason = ""
        self._is_seen = is_seen
        # If the loop is visibly at its beginning, a mere read of the position has not moved it.
        reads = self.reads & {"load_state_dict"} if is_seen else self.reads
        if reads:
            reason = f"The script has used {' and '.join(sorted(reads))} before its loop"
        elif loop is not None and _exits_at_position(loop, names):
            reason = "The script's loop ends at an epoch or step of the job"
        elif not is_seen and has_counter():
            reason = HAS_COUNTER
        else:
            counting = Counting.FROM_ZERO
            if isinstance(loop, ast.While):
                reason = "The script loops with while, on its own count"
            elif any(map(_has_own_position, [loop, *_running_loops()])):
                reason = "The script's loop has a counter of its own, or can end early"
        if reason and not is_told:
            self._assume(reason, ASSUMPTIONS[fixed or counting])
        return counting

    def review(self, has_counter: Callable[[], bool], assumed: Counting = Counting.FROM_JOB) -> None:
        """Before a later pass of a script that counts from 0, warn if a restart would guess differently."""
        if not (self._has_warned or self._is_seen) and has_counter():
            self._assume(HAS_COUNTER, ASSUMPTIONS[assumed])

    def on_resume(self, step: int) -> None:
        """Warn before the first pass of a resumed loop, because a local step counter leaves no evidence."""
        if not _follows_job():
            reason = f"The job is at step {step}, which a local counter misses; use manager.current_step()"
            self._assume(reason, ASSUMPTIONS[Counting.FROM_ZERO])

    def on_irregular_passes(self) -> None:
        if not (self._has_warned or _follows_job()):
            self._assume(
                "The script leaves the loader before the end of an epoch, or takes batches with next()",
                "the script keeps track of the steps that it has already trained",
            )

    def on_commit_without_pass(self) -> None:
        headers = [loop.iter if isinstance(loop, ast.For) else loop.test for loop in _running_loops()]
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


def _only_logs(getter: str) -> bool:
    """Return whether the running statement just passes the value of ``getter`` to ``print`` or a logger."""
    statements, names = next(internals.script_statements(), ([], dict[str, Any]()))
    match statements:
        case [ast.Expr(ast.Call(ast.Name("print")) as call), *_] if "print" not in names:
            pass
        case [ast.Expr(ast.Call(ast.Attribute(ast.Name(owner))) as call), *_]:
            if names.get(owner) is not logging and not isinstance(names.get(owner), logging.Logger):
                return False
        case _:
            return False
    nodes = [*ast.walk(call)][1:]
    stores = any(isinstance(node, ast.NamedExpr) for node in nodes)
    return not stores and any(isinstance(node, ast.Attribute) and node.attr == getter for node in nodes)


def running_loop_lines() -> set[int]:
    return {loop.lineno for loop in _running_loops()}


def loop_start(outside: set[int]) -> LoopStart | None:
    """Return the values of the script's epoch loops, if all are ``for`` loops over integers or literals.

    The loops on the lines ``outside`` were running before the job was joined, so they count its runs.
    """
    loops, names = _epoch_loops()
    values = []
    for loop in [loop for loop in loops if loop is None or loop.lineno not in outside]:
        if not isinstance(loop, ast.For) or _exits_at_position(loop, names) or _hides_loop(loop):
            return None
        target = loop.target.elts[-1] if isinstance(loop.target, ast.Tuple) else loop.target
        value, *operands = [_value_of(ast.unparse(node), names) for node in (target, *ast.walk(loop.iter))]
        if type(value) is int and " - " not in ast.unparse(loop.iter):  # it may count the remaining epochs
            values.append((value, max((operand for operand in operands if type(operand) is int), default=0)))
        elif not isinstance(loop.iter, (ast.List, ast.Tuple)):
            return None
    # Each pair is a loop's value and bound. Only their change between runs matters, so nested loops add up.
    return LoopStart(*map(sum, zip(*values, strict=True))) if values else None


def _hides_loop(loop: ast.For) -> bool:
    """Return whether the loop over epochs may be on the running line, and look like one over batches."""
    frames = (statements for statements, _ in internals.script_statements())
    # Two parses of a file have different nodes.
    running = next(
        (frame[0] for frame in frames if any(statement.lineno == loop.lineno for statement in frame)), loop
    )
    is_one_line = isinstance(running, ast.For) and running.body[0].lineno == running.lineno
    return is_one_line or isinstance(getattr(running, "value", None), ast.ListComp)


def may_be_epoch_counter(state: Any, epoch: int) -> bool:
    # A script may save the last completed epoch, or count from 1.
    return any(type(value) is int and abs(value - epoch) <= 1 for value in by_path(state).values())


def schedule_counts_batches(length: int | None, batches: int | None, batches_per_step: int) -> bool:
    """Guess whether an Accelerate schedule was sized from an unprepared loader of ``batches`` per epoch."""
    if length is None or not batches:
        return length is None
    # Scripts round up or down, for each epoch or in total. Some ignore accumulation.
    per_epoch = max(1, batches // batches_per_step), -(-batches // batches_per_step), batches
    surplus = length * batches_per_step % batches
    return (
        any(length % count == 0 for count in per_epoch) or min(surplus, batches - surplus) < batches_per_step
    )


def next_call_is_loop() -> bool:
    """Return whether the running ``next()`` is in a loop that expects the iterator to end, as ``for`` does.

    Any other call must get a batch, as in ``next(iter(loader))`` or a loop that renews its iterator.
    """
    statements, _ = next(internals.script_statements(), ([], {}))
    loop = next((statement for statement in statements if isinstance(statement, (ast.For, ast.While))), None)
    if loop is None or _calls(loop, "iter"):
        return False
    own = statements[0]
    guarded = [
        statement for statement in statements if isinstance(statement, ast.Try) and own in statement.body
    ]
    caught = [
        ast.unparse(handler.type) for statement in guarded for handler in statement.handlers if handler.type
    ]
    # A default value for ``next``, or a handler for ``StopIteration``, shows that the end is expected.
    return any(len(call.args) == 2 for call in _calls(loop, "next")) or any(
        "StopIteration" in names for names in caught
    )


def _calls(node: ast.AST, name: str) -> list[ast.Call]:
    return [
        child for child in ast.walk(node) if isinstance(child, ast.Call) and ast.unparse(child.func) == name
    ]


def _running_loops() -> list[ast.For | ast.While]:
    """Return the loops of the innermost function that is running any, innermost first."""
    for statements, _ in internals.script_statements():
        if loops := [statement for statement in statements if isinstance(statement, (ast.For, ast.While))]:
            return loops
    return []


def _has_own_position(loop: ast.stmt | None) -> bool:
    """Return whether ``loop`` can end early, or increments a variable that it never resets."""
    nodes = [] if loop is None else list(ast.walk(loop))
    reset = {ast.unparse(target) for node in nodes if isinstance(node, ast.Assign) for target in node.targets}
    increments = [
        node for node in nodes if isinstance(node, ast.AugAssign) and ast.unparse(node.value) == "1"
    ]
    handled = [statement for node in nodes if isinstance(node, ast.ExceptHandler) for statement in node.body]
    return any(isinstance(node, (ast.Break, ast.Return)) and node not in handled for node in nodes) or any(
        ast.unparse(increment.target) not in reset for increment in increments
    )


def _epoch_loops() -> tuple[Sequence[ast.For | ast.While | None], Mapping[str, Any]]:
    """Return the innermost running loops that do not just take batches, and the variables in their scope."""
    for statements, names in internals.script_statements():
        loops = [statement for statement in statements if isinstance(statement, (ast.For, ast.While))]
        if loops and not _is_bounded_by_job(loops[0], names):
            running = statements[0]
            takes_batches = loops[0] is running or bool(_calls(getattr(running, "test", running), "next"))
            if takes_batches:
                del loops[0]
        if loops:
            return loops, names
    return [None], {}


def _is_bounded_by_job(loop: ast.stmt | None, names: Mapping[str, Any]) -> bool:
    return isinstance(loop, ast.While) and _compares_position(loop.test, names)


def _follows_job() -> bool:
    (loop, *_), names = _epoch_loops()
    return _is_bounded_by_job(loop, names)


def _exits_at_position(loop: ast.For | ast.While, names: Mapping[str, Any]) -> bool:
    """Return whether ``loop`` has no bound of its own, and its body tests the job's position to end it."""
    header = loop.test if isinstance(loop, ast.While) else loop.iter
    if isinstance(header, (ast.Compare, ast.BoolOp)) or (
        isinstance(loop, ast.For) and "count(" not in ast.unparse(header)
    ):
        return False
    tests = [node.value for node in ast.walk(loop) if isinstance(node, ast.Assign)]
    for statement in ast.walk(loop):
        if isinstance(statement, ast.If) and any(
            isinstance(end, (ast.Break, ast.Return)) for end in statement.body
        ):
            tests += statement.test.values if isinstance(statement.test, ast.BoolOp) else [statement.test]
    return any(_compares_position(test, names) for test in tests)


def _compares_position(test: ast.expr, names: Mapping[str, Any]) -> bool:
    """Return whether ``test`` is a comparison with ``current_step()`` or an ``ElasticLoader``'s epoch."""
    if not isinstance(test, ast.Compare):
        return False
    for operand in [test.left, *test.comparators]:
        owner, _, name = ast.unparse(operand).rpartition(".")
        # ``micro_batches`` identifies an ``ElasticLoader``, which this module cannot import.
        if name == "current_step()" or (
            name == "epoch" and hasattr(_value_of(owner, names), "micro_batches")
        ):
            return True
    return False


def _value_of(dotted_name: str, names: Mapping[str, Any]) -> Any:
    """Look up a name such as ``self.loader`` without running properties. Return None if it is unknown."""
    first, *path = dotted_name.split(".")
    return reduce(lambda owner, name: getattr(owner, "__dict__", {}).get(name), path, names.get(first))
