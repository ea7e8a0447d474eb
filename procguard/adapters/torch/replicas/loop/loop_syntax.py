"""Recognizes forms of training loops in the source of the running script.

``guesses`` calls these functions while the script is fetching a batch or reading the job's *position*
(``loader.epoch`` or ``manager.current_step()``). It needs to know whether a restarted script would count its
epochs from 0 again.

For each of the script's frames, ``internals.script_statements`` yields the statements around the running
line, innermost first, and the frame's variables, called ``names`` here.
"""

from __future__ import annotations

import ast
import logging
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Any

from procguard.adapters.torch import internals


def running_loops() -> list[ast.For | ast.While]:
    """Return the loops of the innermost function that is running any, innermost first."""
    for statements, _ in internals.script_statements():
        if loops := [statement for statement in statements if isinstance(statement, (ast.For, ast.While))]:
            return loops
    return []


def epoch_loops() -> tuple[Sequence[ast.For | ast.While], Mapping[str, Any]]:
    """Return the innermost running loops that do not just take batches, and the variables in their scope.

    ::

        for epoch in range(10):      # returned, even if it is in a calling function
            for batch in loader:     # left out: its own header is running, to fetch a batch

    A loop whose running statement calls ``next()`` is left out too, unless the job's position bounds it.
    """
    for statements, names in internals.script_statements():
        loops = [statement for statement in statements if isinstance(statement, (ast.For, ast.While))]
        if loops and not is_bounded_by_job(loops[0], names):
            running = statements[0]
            takes_batches = loops[0] is running or bool(calls_of(getattr(running, "test", running), "next"))
            if takes_batches:
                del loops[0]
        if loops:
            return loops, names
    return [], {}


def innermost_epoch_loop() -> tuple[ast.For | ast.While | None, Mapping[str, Any]]:
    loops, names = epoch_loops()
    return (loops[0] if loops else None), names


def hides_loop(loop: ast.For) -> bool:
    """Return whether the real loop over epochs may be on the running line, inside ``loop``.

    ``epoch_loops`` overlooks both of these::

        for epoch in range(first, 10): train_epoch()
        losses = [train_epoch() for epoch in range(first, 10)]
    """
    frames = (statements for statements, _ in internals.script_statements())
    # Two parses of a file have different nodes.
    running = next(
        (frame[0] for frame in frames if any(statement.lineno == loop.lineno for statement in frame)), loop
    )
    is_one_line = isinstance(running, ast.For) and running.body[0].lineno == running.lineno
    return is_one_line or isinstance(getattr(running, "value", None), ast.ListComp)


def is_bounded_by_job(loop: ast.stmt | None, names: Mapping[str, Any]) -> bool:
    """Return whether ``loop`` is like ``while manager.current_step() < 1000``."""
    return isinstance(loop, ast.While) and _compares_position(loop.test, names)


def follows_job() -> bool:
    """Return whether the job's position bounds the epoch loop, so that a restart needs no warning."""
    loop, names = innermost_epoch_loop()
    return is_bounded_by_job(loop, names)


def exits_at_position(loop: ast.For | ast.While, names: Mapping[str, Any]) -> bool:
    """Return whether ``loop`` has no bound of its own, and its body tests the job's position to end it.

    ::

        while True:    # or: for epoch in itertools.count(), or: while not done
            if manager.current_step() >= 1000:    # or: done = loader.epoch >= 10
                break

    Such a loop ends at the same point after a restart, whatever it has counted itself.
    """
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


def has_own_position(loop: ast.stmt | None) -> bool:
    """Return whether ``loop`` can end early, or increments a variable that it never resets.

    An example is ``steps += 1``. A ``break`` directly in an ``except`` block does not count. ``guesses``
    warns of such a loop, because a restart resets its own count.
    """
    nodes = [] if loop is None else list(ast.walk(loop))
    reset = {ast.unparse(target) for node in nodes if isinstance(node, ast.Assign) for target in node.targets}
    increments = [
        node for node in nodes if isinstance(node, ast.AugAssign) and ast.unparse(node.value) == "1"
    ]
    handled = [statement for node in nodes if isinstance(node, ast.ExceptHandler) for statement in node.body]
    return any(isinstance(node, (ast.Break, ast.Return)) and node not in handled for node in nodes) or any(
        ast.unparse(increment.target) not in reset for increment in increments
    )


def only_logs(getter: str) -> bool:
    """Return whether the running statement just passes the value of ``getter`` to ``print`` or a logger.

    That holds for ``print(loader.epoch)``, but not for ``print(first := loader.epoch)``. Unlike other reads,
    such a read is no evidence that the script starts its loop at the job's position.
    """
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


def calls_of(node: ast.AST, name: str) -> list[ast.Call]:
    return [
        child for child in ast.walk(node) if isinstance(child, ast.Call) and ast.unparse(child.func) == name
    ]


def value_of(dotted_name: str, names: Mapping[str, Any]) -> Any:
    """Look up a name such as ``self.loader`` without running properties. Return None if it is unknown."""
    first, *path = dotted_name.split(".")
    return reduce(lambda owner, name: getattr(owner, "__dict__", {}).get(name), path, names.get(first))


def _compares_position(test: ast.expr, names: Mapping[str, Any]) -> bool:
    """Return whether ``test`` is a comparison with ``current_step()`` or an ``ElasticLoader``'s epoch."""
    if not isinstance(test, ast.Compare):
        return False
    for operand in [test.left, *test.comparators]:
        owner, _, name = ast.unparse(operand).rpartition(".")
        # ``micro_batches`` identifies an ``ElasticLoader``, which this module cannot import.
        if name == "current_step()" or (name == "epoch" and hasattr(value_of(owner, names), "micro_batches")):
            return True
    return False
