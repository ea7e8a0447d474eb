"""What the adapter reads from CPython's frames and iterators.

This shows how a script uses an iterator or a generator of ProcGuard, such as whether it has left a loop with
``break``. The functions count frames and references, so a new helper or variable can change their results.
"""

from __future__ import annotations

import dis
import gc
import inspect
import sys
from collections.abc import Iterable, Iterator
from itertools import cycle, islice
from types import CodeType, FrameType, GeneratorType
from typing import Any


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the local variables of a running function, without extending their lives."""
    cached = frame.f_locals
    variables = dict(cached)
    # Before Python 3.13, the frame keeps this copy, and with it the tensors of the current step. It has more
    # than three references if the script holds it as the result of ``locals()``.
    is_copy = type(cached) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and sys.getrefcount(cached) <= 3 and frame.f_trace is None:
        for name in (*frame.f_code.co_varnames, *frame.f_code.co_cellvars, *frame.f_code.co_freevars):
            cached.pop(name, None)
    return variables


def running_frames() -> Iterator[FrameType]:
    frame = sys._getframe().f_back
    while frame is not None:
        yield frame
        frame = frame.f_back


def is_called_by_generator(depth: int) -> bool:
    """Return whether a caller further up the stack is a generator.

    ``depth`` is 1 for the direct caller of the function that asks.
    """
    return _is_generator(sys._getframe(depth + 1))


def next_index_of(iterator: object) -> int | None:
    """Return the next index of an ``enumerate`` around ``iterator``, if there is one. This is slow."""
    holders = gc.get_referrers(iterator)
    wrappers = [holder for holder in holders if type(holder) in (zip, islice, GeneratorType)]
    for holder in [*holders, *(gc.get_referrers(*wrappers) if wrappers else ())]:
        if type(holder) is enumerate:
            # Only its pickled form, ``(enumerate, (iterator, index))``, reveals the index.
            return int(holder.__reduce__()[1][1])
    return None


def is_any_cycled(iterators: Iterable[object]) -> bool:
    """Return whether ``itertools.cycle`` is reading one of the iterators that are not None. This is slow."""
    alive = [iterator for iterator in iterators if iterator is not None]
    return bool(alive) and cycle in map(type, gc.get_referrers(*alive))


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def is_leaving_loop() -> bool:
    """Return whether ``break`` or ``return`` is closing the calling generator.

    An exception in the loop's body sends the same ``GeneratorExit``. But then the consumer is still at the
    instruction that has failed, not at the one that drops the iterator, which cannot fail.
    """
    frame = _consumer()
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")


def consumer_code() -> CodeType | None:
    """Return the code of the function that iterates over the calling generator."""
    frame = _consumer()
    return None if frame is None else frame.f_code


def is_raising_in(consumer: CodeType | None) -> bool:
    """Return whether an exception in the loop of ``consumer`` is closing the calling generator."""
    frame = _consumer()
    if frame is None or frame.f_code is not consumer:
        return False
    instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    if instruction.endswith(("_SUBSCR", "_SLICE")):  # such as ``x[i] = v``
        return True
    # These instructions can drop the last reference to the generator without an exception.
    return not instruction.startswith(("POP_", "RETURN_", "STORE_", "DELETE_"))


def _consumer() -> FrameType | None:
    """Return the frame that iterates over the generator which has called into this module."""
    frame = sys._getframe(2).f_back
    while frame is not None and _is_generator(frame):  # a wrapper, such as tqdm's
        frame = frame.f_back
    return frame
