"""What suspended generators, compiled functions and objects written in C refer to.

``state.data.stream_variables`` follows these references to find the variables that a dataset depends on.
"""

from __future__ import annotations

import dis
import gc
from collections import Counter
from functools import lru_cache
from types import CellType, CodeType, GeneratorType
from typing import Any


def referents(value: Any) -> list[Any]:
    return gc.get_referents(value)


def instances_of(kind: type) -> list[Any]:
    """Search the garbage collector. This is slow."""
    return [candidate for candidate in gc.get_objects() if issubclass(type(candidate), kind)]


def variables_of(generator: GeneratorType[Any, Any, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the local values and the globals. Reading ``f_locals`` would keep those values alive."""
    if (frame := generator.gi_frame) is None:
        return [], {}
    ignored = frame, frame.f_globals, frame.f_builtins
    held = [
        referent
        for referent in gc.get_referents(generator, frame)
        if not any(referent is other for other in ignored)
    ]
    cells = [referent for referent in held if type(referent) is CellType]
    return held + gc.get_referents(*cells), frame.f_globals


@lru_cache(maxsize=1024)
def consulted_names(code: CodeType) -> frozenset[str]:
    """Return the globals and closure variables whose values can affect what ``code`` does.

    Every use counts, except ``name.append(x)``, ``name.extend(x)``, ``name += x`` and ``name[0] += x``.
    Those only add to a log or a counter, and pass its value to no other code.
    """
    steps = [
        instruction for instruction in dis.get_instructions(code) if instruction.opname != "EXTENDED_ARG"
    ]
    uses = Counter[str]()
    for first, second, third in zip(steps, steps[1:], [*steps[2:], steps[-1]], strict=False):
        if first.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            appends = second.opname in ("LOAD_METHOD", "LOAD_ATTR") and second.argval in ("append", "extend")
            # ``name[0] += x`` duplicates the container and the index, to read the item and then store it.
            repeats_pair = (third.opname, third.arg) in (("DUP_TOP_TWO", None), ("COPY", 2))
            updates_item = second.opname in ("LOAD_CONST", "LOAD_SMALL_INT") and repeats_pair
            if not (appends or updates_item):
                uses[first.argval] += 1
        adds = (first.opname, first.argrepr) in (("INPLACE_ADD", ""), ("BINARY_OP", "+="))
        if adds and second.opname in ("STORE_GLOBAL", "STORE_DEREF"):
            # This cancels the load with which ``name += x`` began.
            uses[second.argval] -= 1
    nested = [consulted_names(const) for const in code.co_consts if type(const) is CodeType]
    return frozenset(name for name, count in uses.items() if count > 0).union(*nested)
