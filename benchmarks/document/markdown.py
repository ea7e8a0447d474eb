"""Fills a Markdown template with measurements. Pure.

``{{benchmark}}`` becomes the command, date, commit, and missed targets of a report.
``{{benchmark; case}}`` becomes one result. Append ``; members`` or ``; unit`` if the name is ambiguous.
``{{benchmark; *}}`` becomes a table of all cases.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

Json = Mapping[str, Any]
PLACEHOLDER = re.compile(r"\{\{(.+?)\}\}")


def render(template: str, reports: Mapping[str, Json | None]) -> str:
    """Replace all placeholders. ``reports`` has None for a benchmark that has not been run."""

    def replace(match: re.Match[str]) -> str:
        benchmark, *selector = match[1].split("; ")
        report = reports[benchmark]
        if report is None:
            return "not measured" if selector else f"Run `make bench ONLY={benchmark}` to measure this."
        if not selector:
            return _origin(report)
        return _table(report) if selector == ["*"] else result(find(report, *selector))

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


def result(case: Json) -> str:
    """Format the median, or the range if there is no median, and any trials that were cut off."""
    if not case["n"]:
        return f"not within {case['limit_s']:g} s"
    values = [case["min"], case["max"]] if case["p50"] is None else [case["p50"]]
    unit = case["unit"]
    if unit == "ms" and values[0] >= 1000:
        values, unit = [value / 1000 for value in values], "s"
    text = f"{' to '.join(dict.fromkeys(map(number, values)))} {unit}".replace(" %", "%").strip()
    if cut_off := case.get("cut_off"):
        text += f" ({cut_off} of {cut_off + case['n']} not within {case['limit_s']:g} s)"
    return text


def number(value: float) -> str:
    """Format three significant digits, or all integer digits."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _origin(report: Json) -> str:
    commands = " and ".join(f"`{command}`" for command in report["commands"])
    text = f"Measured with {commands} on {report['date']} (commit: {report['commit']})."
    if report.get("busy"):
        text += f" The machine was not idle: {report['busy']}."
    missed = [
        f"{target['name']} is {number(target['measured'])} "
        f"(target: {target['bound']} {number(target['target'])})"
        for target in report["targets"]
        if not target["met"]
    ]
    return f"{text} **Missed targets:** {'; '.join(missed)}." if missed else text


def _table(report: Json) -> str:
    rows = [f"| {case['name']} | {case['n']} | {result(case)} |" for case in report["cases"]]
    return "\n".join(["| Case | Samples | Result |", "|---|---|---|", *rows])
