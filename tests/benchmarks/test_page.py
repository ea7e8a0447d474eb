"""Generating the page docs/benchmarks.md from saved benchmark reports and a Markdown template.

The template contains placeholders that select results from the reports. For example, ``{{quorum; torchft;
8}}`` selects the result named "torchft" for 8 replicas in the quorum benchmark. A target is a limit that a
measured value should meet.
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


def test_the_checked_in_generated_files_match_what_the_generator_produces() -> None:
    for path, text in generated().items():
        assert path.read_text("utf-8") == text, "run python -m benchmarks.page"


def test_the_page_template_has_a_placeholder_for_every_benchmark_in_the_suite() -> None:
    template = (NOTES / "page.md").read_text("utf-8")
    assert [one.name for one in SUITE if "{{" + one.name + "}}" not in template] == []


@pytest.mark.parametrize(
    "benchmark",
    [
        pytest.param(each, id=each.name, marks=[pytest.mark.integration] * (each.name == "streaming"))
        for each in SUITE
    ],
)
def test_each_benchmark_accepts_the_flags_that_the_suite_passes_to_it(benchmark: Benchmark) -> None:
    module = import_module(f"benchmarks.{benchmark.module}")
    command = (import_module(f"{module.__name__}.__main__") if hasattr(module, "__path__") else module).main
    for flags in benchmark.flags:
        command.make_context(benchmark.name, flags.split())


def test_a_placeholder_renders_the_selected_result_and_raises_if_it_is_ambiguous_or_unknown() -> None:
    assert render("{{quorum; torchft; 8}}, {{quorum; torchft; 2; ms}}", REPORTS) == "2 ms, 0.5 ms"
    assert render("{{quorum; torchft; 8; #}}", REPORTS) == "2"
    assert "| torchft | 5 | 2 ms |" in render("{{quorum; *}}", REPORTS)
    for invalid in ("{{quorum; torchft}}", "{{quorum; other}}", "{{other}}"):
        with pytest.raises(LookupError):
            render(invalid, REPORTS)


def test_a_source_is_the_command_without_the_circumstances_of_its_run() -> None:
    report = REPORTS["quorum"] | {"busy": "40 % of its CPU before this began"}
    assert render("{{quorum}}", {"quorum": report}) == "Source: `python -m benchmarks.quorum`."


def test_the_goals_table_has_every_missed_target_and_the_met_ones_that_it_names() -> None:
    text = render("{{goals}}", REPORTS | {"unmeasured": None})
    assert "1 of its 2" in text and "| Slow ≤ 1 | **3, missed** |" in text and "Fast" not in text
    text = render("{{goals; fast; slow}}", REPORTS)
    assert "| Fast ≤ 1 | 0 |" in text and text.count("Slow") == 1
    with pytest.raises(LookupError, match="renamed"):
        render("{{goals; renamed}}", REPORTS)


def test_long_times_are_in_minutes_and_a_case_without_trials_is_not_measured() -> None:
    assert result(asdict(Case.of_trials("hang", 2, [606_000], limit_s=900))) == "10.1 min"
    assert result(asdict(Case.of_trials("hang", 2, [None], limit_s=900))) == "more than 15 min"
    assert result(asdict(Case.of("hang", 2, []))) == "not measured"


def test_a_narrow_miss_is_not_rounded_to_its_limit() -> None:
    report = REPORTS["quorum"] | {"targets": [asdict(Target.at_most("ratio", 1, 1.003))]}
    assert "1.003, missed" in render("{{goals}}", {"quorum": report})


@pytest.mark.parametrize(
    ("times_ms", "text"),
    [
        ([1000, 1100, 1200, 1300, 9000], "1.2 s"),
        ([1, 2, 9], "1 to 9 ms"),
        ([807, 1250], "0.807 to 1.25 s"),
        ([4, None], "4 ms (1 of 2 not within 30 s)"),
        ([None], "not within 30 s"),
    ],
)
def test_trial_times_are_shown_as_a_median_or_as_a_range_if_there_are_few_and_timeouts_are_noted(
    times_ms, text
) -> None:
    assert result(asdict(Case.of_trials("kill", 4, times_ms, limit_s=30))) == text


@pytest.mark.parametrize(
    ("value", "shown"),
    [(0, "0"), (0.0994, "0.0994"), (2.585, "2.58"), (99.96, "100"), (1234567, "1,234,567")],
)
def test_numbers_below_1000_are_rounded_to_three_significant_digits(value: float, shown: str) -> None:
    assert number(value) == shown
