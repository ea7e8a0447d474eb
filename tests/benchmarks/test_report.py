"""The report format that all benchmarks share.

A case is one measured quantity with its samples. A target is a limit that a measured value should meet.
"""

from __future__ import annotations

import json

import pytest

from benchmarks.report import Case, Report, Target, quantile


@pytest.mark.parametrize(
    ("fraction", "value"), [(0.0, 1), (0.01, 1), (0.5, 2), (0.51, 3), (0.75, 3), (0.99, 4), (1.0, 4)]
)
def test_a_quantile_is_one_of_the_samples_and_is_not_interpolated(fraction: float, value: int) -> None:
    assert quantile([4, 2, 3, 1], fraction) == value


def test_a_case_records_the_sample_count_minimum_maximum_and_unit() -> None:
    times = Case.of("crash", 4, [3.0, 1.0, 2.0], "a note")
    assert times == Case("crash", 4, 3, 1.0, None, None, 3.0, "ms", "a note")
    assert Case.of("RSS", 4, [60.0], unit="MiB").unit == "MiB"


@pytest.mark.parametrize(
    ("n", "p50", "p99"), [(4, None, None), (5, 3, None), (99, 50, None), (100, 50.5, 99)]
)
def test_p50_is_reported_only_with_at_least_5_samples_and_p99_with_at_least_100(n, p50, p99) -> None:
    case = Case.of("crash", 4, range(1, n + 1))
    assert (case.p50, case.p99) == (p50, p99)


def test_trials_that_hit_the_time_limit_are_not_counted_as_samples() -> None:
    some = Case.of_trials("hang", 4, [1, 2, 3, 4, 5, None], limit_s=30)
    assert (some.n, some.cut_off, some.p50, some.max) == (5, 1, None, 5)
    none = Case.of_trials("hang", 4, [None], limit_s=30)
    assert (none.n, none.cut_off, none.min, none.max) == (0, 1, None, None)


def test_a_target_is_met_up_to_and_including_its_bound() -> None:
    assert Target.at_most("p50", 2, 2.0).met
    assert not Target.at_most("p50", 2, 2.0004).met
    assert Target.at_least("rate", 2, 2.0).met
    assert not Target.at_least("rate", 2, 1.9996).met


def test_a_report_prints_its_cases_and_targets_as_json_or_as_a_text_table(
    capsys: pytest.CaptureFixture[str],
) -> None:
    report = Report("heal", "this machine")
    report.cases.append(Case.of("heal", 2, [1.25], unit="GB/s"))
    report.targets += [Target.at_least("heal GB/s", 1, 1.25), Target.at_most("memory", 1.5, 2.0)]
    report.show(as_json=True)
    assert json.loads(capsys.readouterr().out)["targets"][0] == {
        "name": "heal GB/s",
        "bound": "at least",
        "target": 1,
        "measured": 1.25,
        "met": True,
    }
    report.show(as_json=False)
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["heal", "2", "1", "1.25", "-", "-", "1.25", "GB/s"] in lines
    assert ["heal", "GB/s", "at", "least", "1", "1.25", "met"] in lines
    assert ["memory", "at", "most", "1.5", "2.0", "MISSED"] in lines
