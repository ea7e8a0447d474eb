"""Prints each result and writes it to disk immediately, so that an interrupted run keeps its figures."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path

import click

from benchmarks.gpu.comparison import Row
from benchmarks.report import Case, Report


class Results:
    """With a ``directory``, this keeps ``report.json`` and ``jobs.log`` in it up to date."""

    def __init__(self, report: Report, directory: Path | None) -> None:
        self.report = report
        self.has_failures = False
        self._directory = directory
        self._began_at = time.monotonic()
        self._log_lock = threading.Lock()
        if directory:
            directory.mkdir(parents=True, exist_ok=True)
            (directory / "jobs.log").write_text("")

    def add(self, scope: str, rows: Iterable[Row]) -> None:
        """Add rows, with ``scope`` before their names."""
        texts = []
        for row in rows:
            name = f"{scope}, {row.name}"
            if isinstance(row, Case):
                self.report.cases.append(replace(row, name=name))
                value = f"{row.min:g} {row.unit}".rstrip()
                texts.append(f"{row.name} {value} ({row.note})" if row.note else f"{row.name} {value}")
            else:
                self.report.targets.append(replace(row, name=name))
                texts.append(f"{row.name} {row.measured:g} ({'met' if row.met else 'MISSED'})")
        if texts:
            self._publish(f"{scope}: {'; '.join(texts)}")

    def add_failure(self, scope: str, reason: str) -> None:
        self.has_failures = True
        self.report.cases.append(Case.of(f"{scope}, failed", 1, [], reason.splitlines()[0], unit=""))
        self._publish(f"{scope} FAILED: {reason}")

    def log(self, scope: str, line: str) -> None:
        if self._directory:
            with self._log_lock, (self._directory / "jobs.log").open("a", encoding="utf-8") as file:
                file.write(f"{time.time():.3f} [{scope}] {line}\n")

    def _publish(self, text: str) -> None:
        click.echo(f"[{time.monotonic() - self._began_at:.0f} s] {text}", err=True)
        if self._directory:
            unfinished = self._directory / "report.json.new"
            unfinished.write_text(json.dumps(asdict(self.report), indent=1), "utf-8")
            unfinished.replace(self._directory / "report.json")
