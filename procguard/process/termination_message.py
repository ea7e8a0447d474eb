"""The termination message: why a process has ended, by the end of its stderr; one short line, or nothing.
Pure.

An exit code says little: that of torchrun is 1 whatever became of its ranks. Known are

- torchrun's "Root Cause", with the exception of that rank where it stands there or above,
- the traceback that Python writes before it ends with exit code 1,
- what C++ writes before it aborts,
- a last line that calls itself an error.

Nothing is guessed. A traceback that was followed by other work, or that of a thread, is no reason for an end.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from procguard.system.signals import signal_name

LENGTH_MAX = 150
LINES_AFTER_MAX = 10
"""So many may follow an exception: the rest of its message, and what is said during the teardown."""

_TRACEBACK = "Traceback (most recent call last):"
_NOT_THE_END = ("Exception in thread ", "Exception ignored in", "--- Logging error ---")
"""Before the traceback of one that ends no process."""
_EXCEPTION = re.compile(r"(?:\w+\.)*(\w+(?:: .*)?)")
_ERROR = re.compile(r"(?:\S+: )?(?:fatal )?\w*error: .+|\S*python[\d.]*: .+", re.IGNORECASE)
_TERMINATE = "terminate called after throwing an instance of "
_WHAT = "what():"
_WATCHDOG = "watchdog thread terminated with exception: "
"""NCCL's; the reason comes after it."""
_PLACE = re.compile(r" in: \S+:\d+,")
"""Where in torch's sources NCCL failed."""
_ESCAPE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")

_ROOT_CAUSE = "Root Cause (first observed failure):"
_FIELD = re.compile(r"  (\w+) *: (.*)")
_EXIT_CODE = re.compile(r"-?\d+")
_ATTEMPT_FAILED = "] failed (exitcode: "
"""In a line of torchrun's log, at the end of each attempt."""


def termination_message(stderr: bytes) -> str:
    """The reason, as plain text without control characters; empty where none is known.

    Args:
        stderr: its end, such as the last 64 KiB.
    """
    lines = [_ESCAPE.sub("", line).rstrip() for line in stderr.decode(errors="replace").split("\n")]
    while lines and not lines[-1]:
        del lines[-1]
    reason = _of_torchrun(lines) or _of_python(lines) or _of_cpp(lines)
    if not reason and lines and _TRACEBACK not in lines and _ERROR.fullmatch(lines[-1]):
        reason = lines[-1]
    return _shortened(reason)


def _shortened(reason: str) -> str:
    visible = "".join(character if character.isprintable() else " " for character in reason)
    text = " ".join(visible.split()).rstrip(".")
    return text if len(text) <= LENGTH_MAX else text[: LENGTH_MAX - 1].rstrip() + "…"


def _of_python(lines: Sequence[str]) -> str:
    """The first line of the exception that ended the process."""
    for start in reversed([number for number, line in enumerate(lines) if line == _TRACEBACK]):
        if start and lines[start - 1].startswith(_NOT_THE_END):
            continue
        after = [line for line in lines[start + 1 :] if line and not line.startswith((" ", "frame #"))]
        end = next((number for number, line in enumerate(after) if line.startswith(_NOT_THE_END)), len(after))
        exception = _EXCEPTION.fullmatch(after[0]) if 0 < end <= 1 + LINES_AFTER_MAX else None
        return _PLACE.sub(":", exception[1]) if exception else ""
    return ""


def _of_cpp(lines: Sequence[str]) -> str:
    """``what()`` of the exception that nobody caught."""
    for line, after in zip(lines[-2::-1], lines[:0:-1], strict=True):
        if line.startswith(_TERMINATE):
            return after.strip().removeprefix(_WHAT).rpartition(_WATCHDOG)[2]
    return ""


def _of_torchrun(lines: Sequence[str]) -> str:
    """Which rank failed first, and how."""
    if _ROOT_CAUSE not in lines:
        return ""
    start = len(lines) - 1 - lines[::-1].index(_ROOT_CAUSE)
    block = lines[start + 1 :]
    fields = {field[1]: field[2] for line in block if (field := _FIELD.fullmatch(line))}
    rank, code = fields.get("rank", "").partition(" ")[0], _EXIT_CODE.match(fields.get("exitcode", ""))
    if not rank.isdecimal() or code is None:
        return ""
    number, host = int(code[0]), fields.get("host", "")
    who = f"rank {rank}" + (f" on {host}" if host not in ("", "localhost") else "")
    how = f"killed by {signal_name(-number)}" if number < 0 else f"exited with code {number}"
    error = _of_record(block) or (_of_rank(lines[:start], rank) if number == 1 else "")
    return f"{who} {how}" + (f": {error}" if error else "")


def _of_record(block: Sequence[str]) -> str:
    """The exception in the block itself, of a function under torch's ``@record``."""
    for number, line in enumerate(block):
        if line.endswith(f" : {_TRACEBACK}"):
            return _of_python([_TRACEBACK, *(line[2:] for line in block[number + 1 :] if line[:2] == "  ")])
    return ""


def _of_rank(lines: Sequence[str], rank: str) -> str:
    """The exception that the rank wrote in the last attempt: marked as its own, or the only one there."""
    ends = [-1, *(number for number, line in enumerate(lines) if _ATTEMPT_FAILED in line)]
    attempt = lines[ends[-2] + 1 : ends[-1]] if len(ends) > 1 else []
    mark = f"[rank{rank}]: "
    own = [line.removeprefix(mark) for line in attempt if line.startswith(mark)]
    if not own and sum(line.endswith(_TRACEBACK) for line in attempt) > 1:
        return ""
    return _of_python(own or attempt)
