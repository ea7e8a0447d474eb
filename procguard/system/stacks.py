"""Converts live frames and other processes' ``faulthandler`` dumps to a common stack format.

Uses only the standard library, because it is also loaded by the diagnostics hook that ``procguard-run``
injects into worker processes.
"""

from __future__ import annotations

import gc
import re
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

STACK_SIGNAL = int(signal.SIGRTMIN) + 9
"""Makes ``faulthandler`` dump all stacks to stderr."""
HOOK_SIGNAL = int(signal.SIGRTMIN) + 10
"""Makes ``faulthandler`` dump all stacks to a file that ``procguard-run`` can read.

This is a separate signal because ``faulthandler`` supports only one output file per signal.
"""
OUTER_FRAMES_MAX = 30
INNER_FRAMES_MAX = 30
_FRAME = re.compile(r'^  File "(.*)", line (\d+),? in (.*)$', re.MULTILINE)
_THREAD = re.compile(r"^(?:(?:Current thread|Thread) (0x[0-9a-f]+)|Stack \(most recent).*$", re.MULTILINE)
_ESCAPE = re.compile(r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8})")

Stack = list[tuple[str, int, str]]
"""The file, line and function of each frame, innermost last."""


def current_frames() -> dict[int, FrameType]:
    """Return each thread's innermost frame."""
    return _without_collection(sys._current_frames)  # noqa: TID251


def current_exceptions() -> dict[int, object]:
    """Return the exception that each thread is handling."""
    return _without_collection(sys._current_exceptions)  # noqa: TID251


def _without_collection(read: Callable[[], dict[int, Any]]) -> dict[int, Any]:
    """Read all threads. In Python 3.11, a garbage collection during such a call can deadlock."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return read()
    finally:
        if was_enabled:
            gc.enable()


def walk(frame: FrameType | None) -> Iterator[tuple[FrameType, int]]:
    """Yield a thread's frames and their lines, innermost last like ``traceback.walk_tb``."""
    frames = []
    while frame is not None:
        frames.append((frame, frame.f_lineno))
        frame = frame.f_back
    return reversed(frames)


def stack_of(frames: Iterable[tuple[FrameType, int]]) -> Stack:
    """Build a ``Stack`` from the result of ``walk`` or ``traceback.walk_tb``."""
    return _truncate([(frame.f_code.co_filename, line or 0, frame.f_code.co_name) for frame, line in frames])


def parse_traceback(text: str) -> Stack:
    """Return the frames of a printed traceback, in the order of the text."""
    return [(file, int(line), function) for file, line, function in _FRAME.findall(text)]


def parse_dump(text: str) -> dict[int, Stack]:
    """Return the stacks in a ``faulthandler`` dump by thread ID (0 if unnamed). The main thread is last."""
    unescaped = _ESCAPE.sub(lambda escape: chr(int(escape[0][2:], 16)), text)
    _, *parts = _THREAD.split(unescaped)  # thread IDs alternate with their frames, innermost first
    return {
        int(thread_id or "0", 16): _truncate(parse_traceback(frames)[::-1])
        for thread_id, frames in zip(parts[::2], parts[1::2], strict=True)
    }


def _truncate(stack: Stack) -> Stack:
    """Drop the frames of frozen modules, such as importlib, and the middle of a deep stack."""
    stack = [(file, line, function) for file, line, function in stack if not file.startswith("<frozen ")]
    return stack[:OUTER_FRAMES_MAX] + stack[OUTER_FRAMES_MAX:][-INNER_FRAMES_MAX:]
