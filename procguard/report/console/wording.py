"""The sentences that jobs with and without replicas share. No I/O."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from math import floor
from typing import NamedTuple

from procguard.report.console.events import Raised
from procguard.system.text import ELLIPSIS, format_duration, join_names, printable

LEFT = "This node left the job"
MESSAGES_MAX = 1_000


class Line(NamedTuple):
    text: str
    is_error: bool = False


def counted(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_goodput(ratio: float) -> str:
    """Round down, like ``percent`` in the pages' ``format.js``, so that no loss reads as 100 %."""
    return f"{floor(1000 * ratio) / 10:.1f} %"


def on_hosts(subject: str, hosts: Sequence[str]) -> str:
    return f"{subject} ({join_names(hosts)})" if hosts else subject


def predicate(cause: str) -> str:
    """Turn a cause, such as "killed by SIGKILL" or "heartbeat timed out", into the rest of a sentence."""
    cause = re.sub("^exit code", "exited with code", cause)
    if cause.startswith(("killed ", "lost ", "ended ", "superseded ", "quarantined: ")):
        return f"was {cause}"
    return cause if cause.startswith(("exited ", "left", "did ", "raised ")) else f"failed: {cause}"


def sentences(*parts: str) -> str:
    return printable(
        " ".join(part if part.endswith((".", "?", "!")) else f"{part}." for part in parts if part)
    )


def event_line(step: int | None, *parts: str, details: str = "") -> Line:
    """Return one escaped line. ``details`` are indented below it, so that they cannot pass for an event."""
    text = sentences(*parts) if step is None else f"step {step}: {sentences(*parts)}"
    return Line("\n  ".join([text, *map(printable, details.splitlines())]))


def last_line(
    verb: str,
    step: int,
    duration_s: float,
    failures: int | None,
    goodput: float | None,
    report: str,
    *remarks: str,
) -> Line:
    """Return the line that sums up a launch.

    ``verb`` is "Finished", "Stopped", "Failed" or ``LEFT``. ``failures`` is None if the count is unknown.
    """
    where = f" at step {step}" if step else ""
    head = f"{verb}{where} {'in' if verb == 'Finished' else 'after'} {format_duration(duration_s)}"
    figures = []
    if failures:
        figures.append(counted(failures, "failure"))
    elif failures is not None and verb != "Failed":
        figures.append("No failures")
    if goodput is not None and step:
        figures.append(f"{format_goodput(goodput)} goodput")
    text = sentences(head, ", ".join(figures), *remarks)
    return Line(f"{text} Report: {printable(report)}" if report else text, verb == "Failed")


def leaving_line(step: int, duration_s: float, *remarks: str, is_error: bool) -> Line:
    """Return the last line of a node that does not know how the job ends."""
    where = f" at step {step}" if step else ""
    return Line(sentences(f"{LEFT}{where} after {format_duration(duration_s)}", *remarks), is_error)


class Errors:
    """Prints each deliberate error once, however many ranks and attempts raise it."""

    def __init__(self) -> None:
        self._printed: set[tuple[str, str, str]] = set()
        self._messages: deque[str] = deque(maxlen=MESSAGES_MAX)

    def add(self, error: Raised) -> list[Line]:
        first, _, rest = error.message.partition("\n")
        self._messages.append(first)
        # Ranks put their own numbers into the same message.
        key = error.kind, error.place, re.sub(r"\d+", "", error.message)
        if key in self._printed or self.is_quoted_in(first):  # a consequence quotes its cause
            return []
        self._printed.add(key)
        where = f" at {error.place}" if error.place else ""
        head = f"{error.kind}{where}: {first}" if error.kind else first
        text = "\n  ".join(map(printable, [head, *rest.splitlines()]))
        return [Line(f"{text} (traceback: {printable(error.log)})" if error.log else text, is_error=True)]

    def has_printed(self, error: str) -> bool:
        """Return whether the message of ``error``, which has the form "Type: message", was printed."""
        return error.partition(": ")[2].partition("\n")[0] in filter(None, self._messages)

    def is_quoted_in(self, text: str) -> bool:
        """Return whether ``text`` contains a message that was printed."""
        return self.shorten(text) != text

    def forget(self) -> None:
        """Allow all errors to be printed again. After a recovery, the same error is a new event."""
        self._printed.clear()

    def shorten(self, text: str) -> str:
        """Remove the messages that were already printed from ``text``, even if it has only their start."""
        for message in sorted(filter(None, self._messages), key=len, reverse=True):
            text = text.replace(f": {message}", "")
        # A long cause is cut off with an ellipsis, so look for the start of a printed message before that.
        head, _, tail = text.rpartition(ELLIPSIS)
        for colon in re.finditer(": (?=.)", head):
            if any(message.startswith(head[colon.end() :]) for message in self._messages):
                return head[: colon.start()] + tail
        return text
