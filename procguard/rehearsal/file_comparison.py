"""Compares the output files of the run that had faults with those of the references.

A *reference* is a rehearsal's run without faults. A difference counts only where the references agree.

Files with tensors are *models*, and only their tensors can fail a rehearsal. All else is bookkeeping.

With one reference, ``first`` and ``second`` are the same run.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from procguard.rehearsal.noise import is_beyond_noise
from procguard.rehearsal.records import CHECKSUM, Output, Run
from procguard.system.text import abridge

SHOWN_CHARS_MAX = 100


@dataclass
class FileComparison:
    """The result for either the models or the other files."""

    problems: list[str] = field(default_factory=list)
    """Differences in a model."""
    remarks: list[str] = field(default_factory=list)
    """Differences in bookkeeping."""
    equal: list[str] = field(default_factory=list)
    similar: list[str] = field(default_factory=list)
    """These differ only in times, in added lines, or where the references differ too."""
    noisy: list[str] = field(default_factory=list)
    """Files whose values vary in each run."""
    skipped: list[str] = field(default_factory=list)
    """Logs, and files whose names change in each run."""
    extra: list[str] = field(default_factory=list)


def compare_files(
    references: Sequence[Run], run: Run, *, is_noisy: bool = False
) -> tuple[FileComparison, FileComparison]:
    """Return the results for the models and for the other files. ``is_noisy`` means that the weights vary."""
    first = references[0].outputs
    second = references[-1].outputs
    models = FileComparison()
    others = FileComparison()
    for name, expected in sorted((run.outputs | first).items()):
        actual = run.outputs.get(name)
        result = models if expected.has_tensors else others
        if name not in first:
            result.extra.append(name)
        elif expected.is_log or name not in second or (actual and actual.is_log):
            result.skipped.append(name)
        elif actual is None:
            (models.problems if expected.has_tensors else others.remarks).append(f"{name} is missing")
        elif actual == expected:
            result.equal.append(name)
        elif expected.has_tensors and is_noisy:
            _compare_noisy_model(name, references, run, models)
        else:
            _compare_contents(name, expected, second[name], actual, result)
    return models, others


def _compare_contents(
    name: str, first: Output, second: Output, actual: Output, result: FileComparison
) -> None:
    tensors = [*_tensor_names(first), *_tensor_names(actual)]
    decisive = tensors or first.parts
    if problem := _other_part(tensors, first, second, actual):
        result.problems.append(f"{name} {problem}")
    elif remark := _other_part(first.parts | actual.parts, first, second, actual):
        if sorted(first.parts.values()) == sorted(actual.parts.values()):
            remark = "has the same values in another order"
        result.remarks.append(f"{name} {remark}")
    elif remark := _lost_line(first, second, actual):
        result.remarks.append(f"{name} {remark}")
    elif decisive and all(first.parts.get(part) != second.parts.get(part) for part in decisive):
        result.noisy.append(name)
    else:
        result.similar.append(name)


def _compare_noisy_model(name: str, references: Sequence[Run], run: Run, result: FileComparison) -> None:
    """Compare when a model was saved, which shows a replaced best model without its values."""
    first = references[0].written_at.get(name)
    actual = run.written_at.get(name)
    if None not in (first, actual) and first == references[-1].written_at.get(name) != actual:
        result.problems.append(f"{name} was last written after update {actual} instead of {first}")
        return
    result.noisy.append(name)
    outputs = references[0].outputs[name], references[-1].outputs[name], run.outputs[name]
    if remark := _other_number(*outputs):
        result.remarks.append(f"{name} {remark}")


def _other_number(first: Output, second: Output, actual: Output) -> str:
    """Describe the first number that differs by more than the noise, or return an empty string."""
    for name in first.parts:
        try:
            numbers = [float(output.parts[name]) for output in (first, second, actual)]
        except (KeyError, ValueError):
            continue
        if is_beyond_noise(*numbers):
            return f"has {actual.parts[name]} instead of {first.parts[name]} in {name}"
    return ""


def _tensor_names(output: Output) -> list[str]:
    return [name for name, value in output.parts.items() if output.has_tensors and value.startswith(CHECKSUM)]


def _other_part(names: Iterable[str], first: Output, second: Output, actual: Output) -> str:
    """Describe the first named value in which only ``actual`` differs, or return an empty string."""
    for name in names:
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
