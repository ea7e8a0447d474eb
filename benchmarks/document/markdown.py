"""Fills a Markdown template with measurements. Pure.

``{{benchmark}}`` becomes the command of a report.
``{{benchmark; case}}`` becomes one result. Append ``; members`` or ``; unit`` if the name is ambiguous.
``{{benchmark; case; #}}`` omits the unit, for a table that has it in a heading.
``{{benchmark; *}}`` becomes a table of all cases.
``{{goals; target; ...}}`` becomes a table of every missed target and the named ones, from all reports.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

Json = Mapping[str, Any]
PLACEHOLDER = re.compile(r"\{\{(.+?)\}\}")
MINUTES_FROM_S = 300


def render(template: str, reports: Mapping[str, Json | None], range_word: str = "to") -> str:
    """Replace all placeholders. ``reports`` has None for a benchmark that has not been run."""

    measured = [report for report in reports.values() if report]

    def replace(match: re.Match[str]) -> str:
        benchmark, *selector = match[1].split("; ")
        if benchmark == "goals":
            return _goals(measured, selector)
        report = reports[benchmark]
        if report is None:
            return "not measured" if selector else f"Run `make bench ONLY={benchmark}` to measure this."
        if not selector:
            return _origin(report)
        if selector[-1] == "#":
            return result({**find(report, *selector[:-1]), "unit": ""}, range_word)
        return _table(report) if selector == ["*"] else result(find(report, *selector), range_word)

    return PLACEHOLDER.sub(replace, template)


def find(report: Json, name: str, *qualifiers: str) -> Json:
    """Return the only case with this name and, if given, this member count and unit."""
    found: list[Json] = [
        case
        for case in report["cases"]
        if case["name"] == name and {*qualifiers} <= {str(case["members"]), case["unit"]}
    ]
    if len(found) != 1:
        raise LookupError(
            f"{report['benchmark']}: {len(found)} cases match {(name, *qualifiers)}; expected 1"
        )
    return found[0]


def result(case: Json, range_word: str = "to") -> str:
    """Format the median, or the range if there is no median, and any trials that were cut off."""
    if not case["n"]:
        return _without_samples(case["limit_s"])
    values = [case["min"], case["max"]] if case["p50"] is None else [case["p50"]]
    unit = case["unit"]
    if unit == "ms" and values[0] >= 1000 * MINUTES_FROM_S:
        values, unit = [value / 60_000 for value in values], "min"
    elif unit == "ms" and values[-1] >= 1000:
        values, unit = [value / 1000 for value in values], "s"
    numbers = f" {range_word} ".join(dict.fromkeys(map(number, values)))
    text = f"{numbers} {unit}".replace(" %", "%").strip()
    if cut_off := case.get("cut_off"):
        text += f" ({cut_off} of {cut_off + case['n']} not within {case['limit_s']:g} s)"
    return text


def _without_samples(limit_s: float | None) -> str:
    if limit_s is None:
        return "not measured"
    return f"more than {limit_s / 60:g} min" if limit_s >= MINUTES_FROM_S else f"not within {limit_s:g} s"


def number(value: float) -> str:
    """Format three significant digits, or all integer digits."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _origin(report: Json) -> str:
    commands = " and ".join(f"`{command}`" for command in report["commands"])
    return f"Source: {commands}."


def _goals(reports: Sequence[Json], featured: Sequence[str]) -> str:
    labeled = [(f"`{report['benchmark']}`", report) for report in reports]
    targets = [(label, target) for label, report in labeled for target in report["targets"]]
    if unknown := set(featured) - {target["name"] for _, target in targets}:
        raise LookupError(f"no report has the targets {sorted(unknown)}; update the template")
    met = [(name, target) for name, target in targets if target["met"]]
    missed = [(name, target) for name, target in targets if not target["met"]]
    shown = missed + [(name, target) for name, target in met if target["name"] in featured]
    return "\n".join(
        [
            f"ProcGuard meets {len(met)} of its {len(targets)} goals.",
            "The table has every miss, followed by key goals that are met.",
            "",
            "| Benchmark | Goal | Result |",
            "|---|---|---|",
            *(_goal_row(name, target) for name, target in shown),
        ]
    )


def _goal_row(benchmark: str, target: Json) -> str:
    name = target["name"].removeprefix("the ")
    limit, measured = number(target["target"]), number(target["measured"])
    if not target["met"]:
        # Rounding must not make a narrow miss look equal to its limit.
        measured = f"**{target['measured'] if measured == limit else measured}, missed**"
    sign = {"at most": "≤", "at least": "≥"}[target["bound"]]
    return f"| {benchmark} | {name[0].upper()}{name[1:]} {sign} {limit} | {measured} |"


def _table(report: Json) -> str:
    rows = [f"| {case['name']} | {case['n']} | {result(case)} |" for case in report["cases"]]
    return "\n".join(["| Case | Samples | Result |", "|---|---|---|", *rows])
