"""The report format that all benchmarks share, printed as JSON or as tables."""

from __future__ import annotations

import json
import os
import platform
import statistics
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import click
import psutil

MEDIAN_SAMPLES, P99_SAMPLES = 5, 100
"""The smallest sample sizes for which these statistics are reported."""
PROGRESS_INTERVAL_S = 10.0


@dataclass
class Case:
    """Statistics of ``n`` samples. A statistic is None if the samples do not support it."""

    name: str
    members: int
    n: int
    min: float | None
    p50: float | None
    p99: float | None
    max: float | None
    unit: str = "ms"
    note: str = ""
    cut_off: int = 0
    """Trials, not counted in ``n``, that were unfinished after ``limit_s``."""
    limit_s: float | None = None

    @classmethod
    def of(cls, name: str, members: int, values: Sequence[float], note: str = "", unit: str = "ms") -> Case:
        p50 = _short(median(values)) if len(values) >= MEDIAN_SAMPLES else None
        p99 = _short(quantile(values, 0.99)) if len(values) >= P99_SAMPLES else None
        least, most = (_short(min(values)), _short(max(values))) if values else (None, None)
        return cls(name, members, len(values), least, p50, p99, most, unit, note)

    @classmethod
    def of_trials(
        cls, name: str, members: int, times_ms: Sequence[float | None], limit_s: float, note: str = ""
    ) -> Case:
        """Summarize one time per fault. None marks a trial that was cut off, which rules out quantiles."""
        case = cls.of(name, members, [ms for ms in times_ms if ms is not None], note)
        if cut_off := len(times_ms) - case.n:
            note = f"{cut_off} of {len(times_ms)} not within {limit_s:g} s; {note}".rstrip("; ")
            return replace(case, p50=None, p99=None, note=note, cut_off=cut_off, limit_s=limit_s)
        return case


@dataclass
class Target:
    """A performance or correctness target, and the measured value."""

    name: str
    bound: str
    target: float
    measured: float
    met: bool

    @classmethod
    def at_most(cls, name: str, target: float, measured: float) -> Target:
        return cls(name, "at most", target, _short(measured), measured <= target)

    @classmethod
    def at_least(cls, name: str, target: float, measured: float) -> Target:
        return cls(name, "at least", target, _short(measured), measured >= target)


@dataclass
class Report:
    benchmark: str
    machine: str
    cases: list[Case] = field(default_factory=list)
    targets: list[Target] = field(default_factory=list)

    def show(self, as_json: bool) -> None:
        """Print the report."""
        if as_json:
            click.echo(json.dumps(asdict(self)))
            return
        click.echo(f"{self.benchmark} on {self.machine}\n")
        _table(["case", "members", "n", "min", "p50", "p99", "max", "unit", ""], [
            [c.name, c.members, c.n, c.min, c.p50, c.p99, c.max, c.unit, c.note] for c in self.cases
        ])  # fmt: skip
        click.echo()
        _table(["target", "wanted", "measured", ""], [
            [t.name, f"{t.bound} {t.target:g}", t.measured, "met" if t.met else "MISSED"]
            for t in self.targets
        ])  # fmt: skip


def new_report(benchmark: str) -> Report:
    """Return an empty report with a description of this machine, and show its progress on stderr.

    Call this before the first measurement.
    """
    memory_gib = psutil.virtual_memory().total / 2**30
    system = f"{platform.system()} {platform.release().split('-')[0]}, Python {platform.python_version()}"
    report = Report(benchmark, f"{os.cpu_count()} cores, {memory_gib:.0f} GiB, {system}")
    threading.Thread(target=_show_progress, args=(report,), daemon=True).start()
    return report


def _show_progress(report: Report) -> None:
    began_at = time.monotonic()
    shown = 0
    status = "started"
    while True:
        line = f"{report.benchmark}, {time.monotonic() - began_at:.0f} s: {status}\n"
        os.write(2, line.encode())  # a forked child could inherit the lock of ``sys.stderr``
        time.sleep(PROGRESS_INTERVAL_S)
        finished = [case.name for case in report.cases[shown:]]
        shown += len(finished)
        status = f"finished {'; '.join(finished)}" if finished else "measuring"


def quantile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that is at least as large as the fraction ``share`` of all values."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, max(0, -int(-share * len(ordered) // 1) - 1))]


def median(values: Sequence[float]) -> float:
    return statistics.median(values)


def _short(value: float) -> float:
    return round(value, 3)


def _table(head: list[str], rows: list[list[Any]]) -> None:
    cells = [head, *[["-" if cell is None else str(cell) for cell in row] for row in rows]]
    widths = [max(len(row[column]) for row in cells) for column in range(len(head))]
    for row in cells:
        line = [cell.ljust(widths[i]) if i == 0 else cell.rjust(widths[i]) for i, cell in enumerate(row)]
        click.echo("  ".join(line).rstrip())
