"""Generating docs/benchmarks.md from the saved benchmark reports and the handwritten notes.

The notes contain placeholders such as ``{{quorum; torchft; 8}}``, which select results from the reports. A
case is one measured quantity in a report.
"""

from __future__ import annotations

from dataclasses import asdict
from importlib import import_module

import pytest

from benchmarks.document.markdown import number, render, result
from benchmarks.document.suite import SUITE, Benchmark
from benchmarks.page import NOTES, generated
from benchmarks.report import Case, Target

REPORTS = {
    "quorum": {
        "benchmark": "quorum",
        "commands": ["python -m benchmarks.quorum"],
        "date": "2026-12-21",
        "commit": "abc1234",
        "cases": [asdict(Case.of("torchft", members, [members / 4] * 5)) for members in (2, 8)],
        "targets": [asdict(Target.at_most("slow", 1, 3)), asdict(Target.at_most("fast", 1, 0))],
    }
}


def test_generated_files_are_current() -> None:
    for path, text in generated().items():
        assert path.read_text("utf-8") == text, "run python -m benchmarks.page"


def test_page_gives_the_origin_of_every_benchmark() -> None:
    """The page template has a ``{{NAME}}`` placeholder for each benchmark in the suite."""
    template = (NOTES / "page.md").read_text("utf-8")
    assert [one.name for one in SUITE if "{{" + one.name + "}}" not in template] == []


@pytest.mark.parametrize("benchmark", SUITE, ids=lambda benchmark: benchmark.name)
def test_each_benchmark_accepts_the_flags_that_the_suite_passes_to_it(benchmark: Benchmark) -> None:
    command = import_module(f"benchmarks.{benchmark.name}").main
    for flags in benchmark.flags:
        command.make_context(benchmark.name, flags.split())


def test_placeholder_selects_exactly_one_case() -> None:
    assert render("{{quorum; torchft; 8}}, {{quorum; torchft; 2; ms}}", REPORTS) == "2 ms, 0.5 ms"
    assert "| torchft | 5 | 2 ms |" in render("{{quorum; *}}", REPORTS)
    for invalid in ("{{quorum; torchft}}", "{{quorum; other}}", "{{other}}"):
        with pytest.raises(LookupError):
            render(invalid, REPORTS)


def test_rendered_report_shows_its_date_commit_and_missed_targets() -> None:
    text = render("{{quorum}}", REPORTS)
    assert all(part in text for part in ("2026-12-21", "abc1234", "slow is 3"))
    assert "fast" not in text


@pytest.mark.parametrize(
    ("times_ms", "text"),
    [
        ([1000, 1100, 1200, 1300, 9000], "1.2 s"),
        ([1, 2, 9], "1 to 9 ms"),
        ([4, None], "4 ms (1 of 2 not within 30 s)"),
        ([None], "not within 30 s"),
    ],
)
def test_a_result_shows_a_median_only_with_enough_finished_trials(times_ms, text) -> None:
    assert result(asdict(Case.of_trials("kill", 4, times_ms, limit_s=30))) == text


@pytest.mark.parametrize(
    ("value", "shown"),
    [(0, "0"), (0.0994, "0.0994"), (2.585, "2.58"), (99.96, "100"), (1234567, "1,234,567")],
)
def test_numbers_below_1000_are_rounded_to_three_significant_digits(value: float, shown: str) -> None:
    assert number(value) == shown
