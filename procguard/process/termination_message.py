"""Extracts a one-line reason for a process's exit from the end of its stderr, without I/O.

The exit code is often uninformative: torchrun exits with 1 regardless of how its ranks failed. This module
recognizes:

- torchrun's "Root Cause" summary, and the failed rank's exception
- a Python traceback near the end
- an uncaught C++ exception
- a final line such as ``error: ...``
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

from procguard.system.signals import signal_name

LENGTH_MAX = 150
LINES_AFTER_MAX = 10
"""If more lines than this follow a traceback, the process is assumed to have survived the exception."""

_TRACEBACK = "Traceback (most recent call last):"
_NONFATAL_PREFIXES = ("Exception in thread ", "Exception ignored in", "--- Logging error ---")
"""Lines that introduce a traceback that does not terminate the process."""
_EXCEPTION = re.compile(r"(?:\w+\.)*(\w+(?:: .*)?)")
_ERROR = re.compile(r"(?:\S+: )?(?:fatal )?\w*error: .+|\S*python[\d.]*: .+", re.IGNORECASE)
_CPP_TERMINATE_PREFIX = "terminate called after throwing an instance of "
_CPP_WHAT_PREFIX = "what():"
_NCCL_WATCHDOG_PREFIX = "watchdog thread terminated with exception: "
_NCCL2_WATCHDOG = re.compile(r"\] Aborting process on rank \d+ due to (.+)")
_SOURCE_LOCATION = re.compile(r" in: \S+:\d+,")
"""The PyTorch source location in an NCCL error."""
_ANSI_ESCAPE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")

_ROOT_CAUSE = "Root Cause (first observed failure):"
_FIELD = re.compile(r"  (\w+) *: (.*)")
_EXIT_CODE = re.compile(r"-?\d+")
_ATTEMPT_FAILED = "] failed (exitcode: "
"""torchrun logs this at the end of each failed attempt."""


def termination_message(stderr: bytes) -> str:
    """Return the exit reason as text without control characters, or an empty string if unknown.

    Args:
        stderr: The end of the process's stderr, such as the last 64 KiB.
    """
    lines = [_ANSI_ESCAPE.sub("", line).rstrip() for line in stderr.decode(errors="replace").split("\n")]
    while lines and not lines[-1]:
        del lines[-1]
    reason = _torchrun_root_cause(lines) or _python_exception(lines) or _uncaught_cpp_exception(lines)
    reason = reason or _nccl2_abort(lines)
    if not reason and lines and _TRACEBACK not in lines and _ERROR.fullmatch(lines[-1]):
        reason = lines[-1]
    return _sanitize_and_truncate(reason)


def _sanitize_and_truncate(reason: str) -> str:
    visible = "".join(character if character.isprintable() else " " for character in reason)
    text = " ".join(visible.split()).rstrip(".")
    return text if len(text) <= LENGTH_MAX else text[: LENGTH_MAX - 1].rstrip() + "…"


def _python_exception(lines: Sequence[str]) -> str:
    """Return the exception line of the last fatal traceback, unless much output has followed it."""
    for start in reversed([number for number, line in enumerate(lines) if line == _TRACEBACK]):
        if start and lines[start - 1].startswith(_NONFATAL_PREFIXES):
            continue
        after = [line for line in lines[start + 1 :] if line and not line.startswith((" ", "frame #"))]
        end = next(
            (number for number, line in enumerate(after) if line.startswith(_NONFATAL_PREFIXES)), len(after)
        )
        exception = _EXCEPTION.fullmatch(after[0]) if 0 < end <= 1 + LINES_AFTER_MAX else None
        return _SOURCE_LOCATION.sub(":", exception[1]) if exception else ""
    return ""


def _uncaught_cpp_exception(lines: Sequence[str]) -> str:
    """Return the ``what():`` text that follows the last "terminate called" line."""
    for line, after in reversed(list(pairwise(lines))):
        if line.startswith(_CPP_TERMINATE_PREFIX):
            return after.strip().removeprefix(_CPP_WHAT_PREFIX).rpartition(_NCCL_WATCHDOG_PREFIX)[2]
    return ""


def _nccl2_abort(lines: Sequence[str]) -> str:
    """Return why the watchdog of PyTorch's ``nccl2`` backend has aborted. It throws no exception."""
    for line in reversed(lines[-1 - LINES_AFTER_MAX :]):
        if found := _NCCL2_WATCHDOG.search(line):
            return f"NCCL {found[1]}"
    return ""


def _torchrun_root_cause(lines: Sequence[str]) -> str:
    """Describe the failed rank that torchrun's last "Root Cause" block names."""
    if _ROOT_CAUSE not in lines:
        return ""
    start = len(lines) - 1 - lines[::-1].index(_ROOT_CAUSE)
    block = lines[start + 1 :]
    fields = {field[1]: field[2] for line in block if (field := _FIELD.fullmatch(line))}
    rank = fields.get("rank", "").partition(" ")[0]
    code = _EXIT_CODE.match(fields.get("exitcode", ""))
    if not rank.isdecimal() or code is None:
        return ""
    number = int(code[0])
    host = fields.get("host", "")
    who = f"rank {rank}" + (f" on {host}" if host not in ("", "localhost") else "")
    how = f"killed by {signal_name(-number)}" if number < 0 else f"exited with code {number}"
    error = _exception_in_root_cause(block) or (_rank_exception(lines[:start], rank) if number == 1 else "")
    return f"{who} {how}" + (f": {error}" if error else "")


def _exception_in_root_cause(block: Sequence[str]) -> str:
    for number, line in enumerate(block):
        if line.endswith(f" : {_TRACEBACK}"):
            return _python_exception(
                [_TRACEBACK, *(line[2:] for line in block[number + 1 :] if line[:2] == "  ")]
            )
    return ""


def _rank_exception(lines: Sequence[str], rank: str) -> str:
    """Return the exception that ``rank`` raised in torchrun's last restart attempt.

    If the rank's lines have no ``[rankN]:`` prefix, the attempt's output must contain exactly one traceback.
    """
    ends = [-1, *(number for number, line in enumerate(lines) if _ATTEMPT_FAILED in line)]
    attempt = lines[ends[-2] + 1 : ends[-1]] if len(ends) > 1 else []
    mark = f"[rank{rank}]: "
    own = [line.removeprefix(mark) for line in attempt if line.startswith(mark)]
    if not own and sum(line.endswith(_TRACEBACK) for line in attempt) > 1:
        return ""
    return _python_exception(own or attempt)
