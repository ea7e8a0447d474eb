"""docs/benchmarks.md follows from the reports and the notes."""

from __future__ import annotations

from dataclasses import asdict
from importlib import import_module

import pytest

from benchmarks.document.markdown import number, page
from benchmarks.document.suite import SUITE, Benchmark
from benchmarks.page import DOCS, NOTES, README, readme, saved, text
from benchmarks.report import Target

MEASURED = {
    "benchmark": "quorum",
    "machine": "a machine",
    "commands": ["python -m benchmarks.quorum"],
    "date": "2026-12-21",
    "cases": [
        {"name": who, "members": 2, "n": 9, "p50": p50, "p99": 9.0, "max": 9.0, "unit": "ms", "note": ""}
        for who, p50 in (("ProcGuard", 3.0), ("torchft", 1.5))
    ],
    "targets": [{"name": "p50 ms", "bound": "at most", "target": 1.5, "measured": 3.0, "met": False}],
}


def test_the_page_is_what_the_reports_and_notes_give() -> None:
    written = (DOCS / "benchmarks.md").read_text(encoding="utf-8")
    assert written == text(saved()), "write it again: python -m benchmarks.page"
    assert README.read_text(encoding="utf-8") == readme(saved()), "write it again: python -m benchmarks.page"


def test_each_benchmark_has_a_note_with_a_place_for_its_figures() -> None:
    notes = {path.stem: path.read_text(encoding="utf-8") for path in NOTES.glob("*.md")}
    assert notes.keys() == {benchmark.name for benchmark in SUITE} | {"introduction"}
    notes.pop("introduction")
    assert all(note.startswith("## ") and note.count("{tables}") == 1 for note in notes.values())


@pytest.mark.parametrize("benchmark", SUITE, ids=lambda benchmark: benchmark.name)
def test_the_benchmarks_know_their_flags(benchmark: Benchmark) -> None:
    command = import_module(f"benchmarks.{benchmark.name}").main
    for flags in benchmark.flags:
        command.make_context(benchmark.name, flags.split())


def test_where_another_is_ahead_comes_first() -> None:
    written = page("# Figures", {"quorum": "## A quorum\n\nWhat.\n\n{tables}\n\nWhy.\n"}, [MEASURED], "")
    lines = written.splitlines()
    assert "| [A quorum](#a-quorum) | 2 | 3 | 1.5 (torchft) | ms | **torchft, 2x** |" in lines
    assert lines.index("## Where another is ahead") < lines.index("## A quorum")
    assert "`python -m benchmarks.quorum`, on 2026-12-21." in lines
    assert "| p50 ms | at most 1.5 | 3 | **missed** |" in lines
    assert lines[-1] == "Why."


@pytest.mark.parametrize(
    ("ours", "theirs", "told"),
    [
        (1, 9.9, "ProcGuard, 9.9x"),
        (1, 10, "ProcGuard, over 10x"),
        (4, 9_999, "ProcGuard, over 1,000x"),
        (500, 1, "**torchft, over 100x**"),
    ],
)
def test_of_a_large_factor_only_the_size_is_told(ours: float, theirs: float, told: str) -> None:
    pair = (("ProcGuard", ours), ("torchft", theirs))
    cases = [MEASURED["cases"][0] | {"name": who, "p50": p50} for who, p50 in pair]
    written = page("# Figures", {"quorum": "## A quorum\n\n{tables}"}, [{**MEASURED, "cases": cases}], "")
    assert f" | {told} |" in written


@pytest.mark.parametrize(
    ("value", "bound", "target", "told"),
    [
        (0.03, "at most", 0.6, "under 0.1"),
        (0.11, "at most", 0.6, "0.11"),
        (0.08, "at most", 0.1, "0.08"),
        (23.0, "at most", 2, "23"),
        (23.0, "at least", 2, "over 10"),
        (23.0, "at least", 15, "23"),
        (23.0, "at least", 50, "23"),
    ],
)
def test_nor_of_a_target_that_is_met_by_far(value: float, bound: str, target: float, told: str) -> None:
    one = Target.at_most if bound == "at most" else Target.at_least
    targets = [asdict(one("step over torchft's", target, value))]
    written = page("# Figures", {"quorum": "## A quorum\n\n{tables}"}, [{**MEASURED, "targets": targets}], "")
    assert f" | {told} | " in written


@pytest.mark.parametrize(
    ("value", "shown"),
    [(None, ""), (0, "0"), (0.0994, "0.0994"), (2.585, "2.58"), (99.96, "100"), (1234567, "1,234,567")],
)
def test_figures_have_three_digits(value: float | None, shown: str) -> None:
    assert number(value) == shown
