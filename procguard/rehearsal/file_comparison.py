"""Compares the output files of the run that had faults with those of the references.

A *reference* is a rehearsal's run without faults. A difference counts only where the references agree.

With one reference, ``first`` and ``second`` are the same run.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from procguard.rehearsal.records import CHECKSUM, Output, Run
from procguard.system.text import abridge

SHOWN_CHARS_MAX = 100


@dataclass
class FileComparison:
    problems: list[str] = field(default_factory=list)
    equal: list[str] = field(default_factory=list)
    similar: list[str] = field(default_factory=list)
    """These differ only in times, in added lines, or where the references differ too."""
    skipped: list[str] = field(default_factory=list)
    """Logs, and other files whose names change in each run."""
    unpaired_tensors: list[str] = field(default_factory=list)
    """Tensor files whose names change in each run. They make the rehearsal inconclusive."""
    extra: list[str] = field(default_factory=list)


def compare_files(references: Sequence[Run], run: Run) -> FileComparison:
    first = references[0].outputs
    second = references[-1].outputs
    result = FileComparison(extra=sorted(run.outputs.keys() - first.keys()))
    for name, expected in sorted(first.items()):
        actual = run.outputs.get(name)
        if expected.has_tensors and name not in second:
            result.unpaired_tensors.append(name)
        elif expected.is_log or name not in second or (actual and actual.is_log):
            result.skipped.append(name)
        elif actual is None:
            result.problems.append(f"{name} is missing")
        elif actual == expected:
            result.equal.append(name)
        elif problem := _other_part(expected, second[name], actual) or _lost_line(
            expected, second[name], actual
        ):
            result.problems.append(f"{name} {problem}")
        else:
            result.similar.append(name)
    return result


def _other_part(first: Output, second: Output, actual: Output) -> str:
    """Describe the first named value in which only ``actual`` differs, or return an empty string."""
    for name in first.parts | actual.parts:
        expected = first.parts.get(name, "nothing")
        found = actual.parts.get(name, "nothing")
        if expected == second.parts.get(name, "nothing") != found:
            if expected.startswith(CHECKSUM) or found.startswith(CHECKSUM):
                return f"differs in {name}"
            return f"has {_shown(found)} instead of {_shown(expected)} in {name}"
    return ""


def _lost_line(first: Output, second: Output, actual: Output) -> str:
    """Describe the first line of both references that ``actual`` lacks, or return an empty string.

    A restart may add lines, because it repeats steps and logs its start. All others must stay in order.
    """
    remaining = iter(actual.lines)
    for line, repeated in zip(first.lines, second.lines, strict=False):
        # ``in`` consumes the iterator up to the match, which enforces the order.
        if line == repeated and line not in remaining:
            known = set(first.lines)
            new = next((other for other in actual.lines if other not in known), None)
            return f"lacks the line {_shown(line)!r}" + ("" if new is None else f", and has {_shown(new)!r}")
    return ""


def _shown(text: str) -> str:
    return abridge(text, SHOWN_CHARS_MAX)
